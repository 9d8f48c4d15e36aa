"""Outgoing mail: scheduling, routes, the SMTP and LMTP client, Maildir delivery and bounces."""
