"""The control plane: the document of settings, sealed secrets, DKIM keys, invitations and backups."""
