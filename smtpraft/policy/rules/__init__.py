"""The table of rules, and the lists that rules refer to. `smtp.checks.rules` applies them to a session."""
