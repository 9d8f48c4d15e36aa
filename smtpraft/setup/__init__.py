"""Installs and checks a machine. The commands that call this package are in `cli/`."""
