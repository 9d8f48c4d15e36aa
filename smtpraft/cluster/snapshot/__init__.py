"""Snapshots of a node's state: sent to followers that are too far behind, installed, and kept as backups."""
