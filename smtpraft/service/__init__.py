"""What makes the nodes one service: the document of settings, sealed secrets, DKIM keys and invitations."""
