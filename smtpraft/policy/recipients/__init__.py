"""Recipient lookup for local domains: users, aliases, send-as grants, and sender rewriting for forwarded mail."""
