"""Sending by HTTP: `POST /v1/messages`, on listeners of its own. Each message passes through an SMTP session."""
