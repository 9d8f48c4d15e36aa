"""The queue's SQLite database: tables, concurrent reads, integrity checks and snapshots."""
