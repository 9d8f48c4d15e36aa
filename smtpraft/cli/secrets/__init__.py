"""The commands for what the cluster stores sealed: passwords of relays, and DKIM keys."""
