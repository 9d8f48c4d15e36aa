"""The cluster's document inside a node."""
