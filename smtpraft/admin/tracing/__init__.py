"""The routes that find a message and tell its story."""
