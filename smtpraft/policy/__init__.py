"""Who may send what. Each folder answers one question of an SMTP session."""
