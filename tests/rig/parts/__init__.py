"""Single parts of a node in the test's process, and fakes for their neighbours."""
