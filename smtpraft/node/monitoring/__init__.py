"""Connects the status page, its events and its charts to the parts of a node that `admin` may not import."""
