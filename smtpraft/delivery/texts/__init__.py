"""Reads queued messages for delivery. A slow server keeps one piece of a message in memory, and not all of it.

    the log or the database ──▶ `parts` ──▶ `stored` ── piece by piece ──▶ the connection, here or in a worker
                                               │  ▲
                              a whole text, within `memory` ──▶ conversion ──▶ `files`

Nothing is pinned while a text is sent: each part is looked up when it is needed, so compaction, erasing and snapshots
go on. A piece that cannot be read raises an error, and the connection is then dropped without a final dot.
"""
