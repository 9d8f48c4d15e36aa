"""What gathers for the leader, above all while leadership moves."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

from smtpraft.cluster.commands.proposals import Proposals
from smtpraft.cluster.commands.proposing import HELD_BYTES_MAX, Proposing
from smtpraft.consensus import ProposalDropped, RawNode, Role
from smtpraft.errors import NotReplicated
from smtpraft.fastlog import ENTRY_NORMAL
from smtpraft.types import NodeId

N1, N2 = NodeId("node-1"), NodeId("node-2")


class Bench:
    """A leader whose core notes what it is given."""

    def __init__(self) -> None:
        self.proposed: list[list[bytes]] = []
        self.core: Any = SimpleNamespace(
            id=N1,
            role=Role.LEADER,
            term=1,
            leader_id=N1,
            hands_over=False,
            propose=self.proposed.append,
            log=SimpleNamespace(last_index=9),
        )
        beats: Any = SimpleNamespace(quorum_contact_at=lambda now: now, near={N2})
        self.sent: list[Any] = []
        self.outbound: Any = SimpleNamespace(
            hurry=lambda node, index: None, send=self.sent.append, has_room=lambda peer: True
        )
        self.proposals = Proposals(N1, max_pending_bytes=1 << 20)
        self.proposing = Proposing(
            cast(RawNode, self.core), self.proposals, beats, self.outbound, lambda peer: True, 1.0, clock=lambda: 100.0
        )

    def forward(self, payload: bytes) -> None:
        self.proposing.forwarded(N2, [(ENTRY_NORMAL, payload)])
        self.proposing.turn(100.0)


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_what_is_forwarded_while_leadership_moves_is_proposed_if_nobody_takes_over(bench: Bench) -> None:
    bench.core.hands_over = True
    bench.forward(b"a")
    bench.forward(b"b")
    assert bench.proposed == []
    assert bench.proposing.has_some
    bench.core.hands_over = False
    bench.proposing.turn(100.0)
    assert bench.proposed == [[b"a", b"b"]]
    assert not bench.proposing.has_some


def test_what_is_forwarded_while_leadership_moves_is_its_senders_to_repeat_once_it_has_moved(bench: Bench) -> None:
    bench.core.hands_over = True
    bench.forward(b"a")
    bench.core.hands_over = False
    bench.core.role, bench.core.leader_id = Role.FOLLOWER, N2
    bench.proposing.turn(100.0)
    bench.core.role, bench.core.leader_id = Role.LEADER, N1
    bench.forward(b"b")
    assert bench.proposed == [[b"b"]]


def test_what_is_held_meanwhile_is_bounded(bench: Bench) -> None:
    """What does not fit is dropped, and what comes after it too: so its sender notices (see `proposals`)."""
    bench.core.hands_over = True
    for payload in (b"first", bytes(HELD_BYTES_MAX), b"too many"):
        bench.forward(payload)
    bench.core.hands_over = False
    bench.proposing.turn(100.0)
    assert [len(payload) for payload in bench.proposed[0]] == [5, HELD_BYTES_MAX]
    bench.forward(b"after")
    assert bench.proposed[1] == [b"after"]


def test_what_a_busy_leader_cannot_take_waits_in_order_and_is_proposed_once(bench: Bench) -> None:
    bench.proposals.session_opened(5, bench.proposals.nonce)

    def submit(command: bytes) -> None:
        bench.proposals.propose(command, lambda *_: None, 1e9, 5.0)

    def full(payloads: list[bytes]) -> None:
        raise ProposalDropped("too much is uncommitted")

    taken, bench.core.propose = bench.core.propose, full
    submit(b"own 1")
    bench.forward(b"for 1")
    submit(b"own 2")
    bench.forward(b"for 2")
    bench.core.propose = taken
    for _ in range(3):
        bench.proposing.turn(100.0)
    entries = [payload for batch in bench.proposed for payload in batch]
    assert [payload[-5:] for payload in entries] == [b"for 1", b"own 1", b"for 2", b"own 2"]


def test_a_follower_hands_out_no_more_than_its_link_takes(bench: Bench) -> None:
    """What is still here can be refused for certain, and at once."""
    bench.core.role, bench.core.leader_id = Role.FOLLOWER, N2
    bench.proposals.session_opened(5, bench.proposals.nonce)
    answers: list[Exception | None] = []
    bench.proposals.propose(b"command", lambda _, error: answers.append(error), 110.0, 5.0)
    bench.outbound.has_room = lambda peer: False
    bench.proposing.turn(100.0)
    assert bench.sent == []
    bench.proposals.sweep(111.0)
    assert [type(error) for error in answers] == [NotReplicated]


@pytest.mark.parametrize(("sender", "knows", "told"), [(N2, True, False), ("far", False, False), ("far", True, True)])
def test_only_a_far_follower_of_a_release_that_knows_how_commits_by_itself(bench, sender, knows, told) -> None:
    awaiting = []
    bench.core.await_commit, bench.outbound.knows_synced = awaiting.append, lambda peer: knows
    bench.proposing.forwarded(sender, [(ENTRY_NORMAL, b"mail")])
    bench.proposing.turn(100.0)
    assert awaiting == ([sender] if told else [])
