"""Finds out which node has a wrong state, and rebuilds that state from the log or from another member."""
