"""This node's commands: proposing them to the log, and returning their results to the callers."""
