"""Tests of the readers of secret, key and certificate files."""
