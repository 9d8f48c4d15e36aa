"""Failure detection: which node is stalled, whether a majority can store, and who should lead."""
