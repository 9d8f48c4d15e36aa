"""The replicated state of a node: sessions, members, and the thread that applies committed entries."""
