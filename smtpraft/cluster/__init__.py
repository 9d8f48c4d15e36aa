"""A node that replicates a state machine, built from consensus, storage and transport. Independent of mail."""

from __future__ import annotations

from smtpraft.cluster.base.addresses import Peer
from smtpraft.cluster.base.machine import (
    Applied,
    Command,
    Item,
    NodeDown,
    NodeUp,
    NoRoom,
    Raised,
    Skipped,
    StateDamaged,
    StateMachine,
)
from smtpraft.cluster.base.settings import NodeOptions, derive_cluster_id
from smtpraft.cluster.base.status import NodeStatus, PeerStatus
from smtpraft.cluster.memory_machine import MemoryMachine
from smtpraft.cluster.network.rpc import Declined
from smtpraft.cluster.node import Node
from smtpraft.errors import CommandFailed, NewerFormat, NotReplicated, OutcomeUnknown, SmtpRaftError, Stopped
from smtpraft.fastlog import Compacted, Unavailable
from smtpraft.runtime.ports import free_port
from smtpraft.types import NodeId

__all__ = [
    "Applied",
    "Command",
    "CommandFailed",
    "Compacted",
    "Declined",
    "Item",
    "MemoryMachine",
    "NewerFormat",
    "NoRoom",
    "Node",
    "NodeDown",
    "NodeId",
    "NodeOptions",
    "NodeStatus",
    "NodeUp",
    "NotReplicated",
    "OutcomeUnknown",
    "Peer",
    "PeerStatus",
    "Raised",
    "Skipped",
    "SmtpRaftError",
    "StateDamaged",
    "StateMachine",
    "Stopped",
    "Unavailable",
    "derive_cluster_id",
    "free_port",
]
