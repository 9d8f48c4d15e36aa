"""SMTP authentication: user accounts, password checks, and bans for password guessing."""
