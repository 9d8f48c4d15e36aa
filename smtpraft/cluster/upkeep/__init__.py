"""Background maintenance of a node's log and disk: compaction, scrubbing, repair and freeing space."""
