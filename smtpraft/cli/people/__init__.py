"""The `user`, `alias` and `ban` commands."""
