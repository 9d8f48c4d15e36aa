"""Cluster membership: founding, admission and removal of nodes, and the leader's related duties."""
