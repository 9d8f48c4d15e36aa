"""The level of a cluster: what each of its members knows. It only rises, at one entry of the log.

Releases run side by side while a cluster is upgraded node by node, and all must make the same of the same log. So a new
kind of entry, a new field in one and a new rule of the state machine are used only from a level on:

    if item.level >= …                      in the state machine: the level as of this very entry, the same everywhere
    if members.known.level.cluster >= …     where `cluster/` writes an entry of its own
    if version >= …                         in a frame for one peer: what both ends of this connection know

How it rises: a node says what it knows when it begins a session. The nonce of its OPEN entry carries it, and older
releases store and hand on a nonce whatever it is. Once every member has an open session that says more than the cluster
uses, the leader writes a RAISE entry. It brings the cluster to what all members know *at that entry*: if an old node
came between, it changes nothing. From then on a node that knows less is refused in the handshake, and one that finds
the entry in its log, or the level in its state, stops: "upgrade this node". There is no way down.

There are two numbers. `cluster` is that of this package, and the version of the protocol between nodes. `machine` is
that of the state machine, which says in an attribute `level_known` what it knows (none: 0). The mail queue takes the
number of this package; a machine of somebody else's has numbers of its own.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from smtpraft.errors import NewerFormat

LEVEL: Final = 3
"""What this release knows: one more than the last release, if it brings anything that needs a level.

1   the first release, commit 4d336be
2   the second release, commit d13857e: a delivery counts that is reported late (`spool/queue.py`); what
    notifications a sender asks for is kept with a message, and the sender may be told of a delivery or a delay;
    forwarded mail may have a sender of ours (`spool/commands.py`); records (`spool/records.py`); the frame SYNCED
    (`network/wire.py`)
3   0.2.0: no frames in clear text from a node that requires TLS (`network/tls.py`); grants, which are deleted with
    their user, and a bound in bytes on MTA-STS policies (`spool/records.py`); messages held as poison
    (`spool/queue.py`)

A level that was released is closed, for its nodes would not know an addition.
"""

UPGRADE: Final = "upgrade this node"

_MARK: Final = b"\xffLEVEL"  # a random nonce of the first release begins so once in 2**48 sessions
_NONCE: Final = struct.Struct(f">{len(_MARK)}sHH")


class Level(NamedTuple):
    """What is known: by a node, by all members, or in use."""

    cluster: int
    machine: int


FIRST: Final = Level(1, 0)


def known_with(machine: object) -> Level:
    """Return what a node of this release knows that runs `machine`."""
    return Level(LEVEL, int(getattr(machine, "level_known", 0)))


def mark(known: Level) -> bytes:
    """Return how the nonces of a node begin that knows so much; the rest is random."""
    return _NONCE.pack(_MARK, *known)


def said_by(nonce: bytes) -> Level:
    """Return what the node knows that began a session with `nonce`."""
    marked, cluster, machine = _NONCE.unpack_from(nonce)
    return Level(cluster, machine) if marked == _MARK else FIRST


def common(levels: Sequence[Level]) -> Level:
    """Return what all of them know; of nobody, the first level."""
    return Level(*map(min, zip(*levels, strict=True))) if levels else FIRST


def check(used: Level, known: Level) -> None:
    """Let a node go on.

    Raises:
        NewerFormat: the cluster uses what this node does not know.
    """
    if used.cluster > known.cluster:
        raise NewerFormat(f"this cluster works at level {used.cluster}, this release knows {known.cluster}: {UPGRADE}")
    if used.machine > known.machine:
        raise NewerFormat(
            f"the state machines of this cluster work at level {used.machine}, this one knows {known.machine}: "
            f"{UPGRADE}"
        )
