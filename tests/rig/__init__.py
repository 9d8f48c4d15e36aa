"""What the suites share. A suite imports only from here and from its own folder, and nothing here imports a suite."""
