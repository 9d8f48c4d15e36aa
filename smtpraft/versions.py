"""Every version of what is stored and sent, in one place; a reader takes older ones too, from 1 on.

What is at a higher version was written by a newer release: it is refused with "upgrade this node", and left as it is.
Raise a version when an older reader would misunderstand what is written, not when it passes a new field over. What the
nodes of a cluster share is written so only from a new level on: see `cluster/base/level.py`.
`docs/reliability.md` names a commit that writes each version.
"""

from __future__ import annotations

from typing import Final

from smtpraft.errors import NewerFormat

SEGMENT: Final = 1  # of the log, and the batches in it
PROMISES: Final = 1
IDENTITY: Final = 1
SNAPSHOT: Final = 1  # the description that goes before the state
SNAPSHOT_FILE: Final = 1  # around both, as `snapshot save` writes it
NOTES: Final = 3  # the cluster's sessions, members and level, inside the state. 1: sessions alone; 2: no level
QUEUE: Final = 3  # the database. 1: no keys; 2: no checksums


def check_version(what: str, found: int, newest: int) -> None:
    """Let a reader go on, if it knows the version that it has found.

    Raises:
        NewerFormat: it does not.
        ValueError: no release wrote that.
    """
    if found > newest:
        known = str(newest) if newest == 1 else f"1 to {newest}"
        raise NewerFormat(f"{what} has format {found}; this program knows {known}: upgrade this node")
    if found < 1:
        raise ValueError(f"{what} has format {found}, which there is not")
