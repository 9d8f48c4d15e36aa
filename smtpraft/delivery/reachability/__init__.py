"""Mail whose owner has no way out: probes of its destination, and moves to a node that reaches it."""
