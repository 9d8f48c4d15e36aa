"""The routes of the service: its document, secrets, DKIM keys, invitations and backups."""
