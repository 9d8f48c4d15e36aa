"""What all parts stand on: tasks, child processes, sockets, files. It knows nothing of Raft or mail."""
