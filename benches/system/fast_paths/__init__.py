"""What each fast path earns: the CPU time of a build without it ÷ that of the unchanged build."""
