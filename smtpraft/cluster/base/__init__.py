"""The bottom layer of `cluster`: settings, clocks, entry formats and the state machine interface."""
