"""Poison messages: mail that would crash or freeze the node that delivers it is held instead."""
