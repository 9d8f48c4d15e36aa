"""The admin HTTP API, used by operators, probes and the command line. Only POST changes anything."""
