"""Real nodes: how tests start them, load them, and check what became of their mail."""
