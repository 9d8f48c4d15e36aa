"""Durable storage: the write-ahead log, its writer, and the identity of a data directory."""
