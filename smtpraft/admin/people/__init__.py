"""The routes for users, aliases and bans."""
