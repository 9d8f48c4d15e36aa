"""Tests of the history of mail."""
