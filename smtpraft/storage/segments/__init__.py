"""The log's segment files: their format, preallocation and recycling, and the index of their entries."""
