"""Connections between nodes: authentication, frames, and requests with responses."""
