"""Keeps records equal to a table that lives elsewhere."""
