"""Batching and forwarding of proposals to the leader, also during a transfer."""

from types import SimpleNamespace
from typing import Any

import pytest

from smtpraft.cluster.commands.forwarding import GATHER_BYTES_MAX, GATHER_S, HELD_BYTES_MAX, ProposalBatcher
from smtpraft.cluster.commands.proposals import Proposals
from smtpraft.cluster.network.heartbeats import NEAR_S, Heartbeats
from smtpraft.cluster.network.outbound import Outbound
from smtpraft.consensus import ConfState, ProposalDropped, RawNode, Role
from smtpraft.errors import NotReplicated
from smtpraft.fastlog import ENTRY_CONF_CHANGE_V2, ENTRY_NORMAL, FRAME_HEADER_BYTES, encode_heartbeat_response
from smtpraft.types import NodeId

N1, N2 = NodeId("node-1"), NodeId("node-2")


class Core(RawNode):
    """A core that does what a test sets: plain attributes stand in the place of its properties."""

    role, term, leader_id, transfer_in_progress, commit_index = Role.LEADER, 1, N1, False, 9

    def __init__(self, propose) -> None:
        self.id, self.log, self.propose = N1, SimpleNamespace(last_index=9), propose


class Beats(Heartbeats):
    def quorum_contact_at(self, now):
        return now


class Sending(Outbound):
    def __init__(self, send) -> None:
        self.send, self.hurry, self.has_room = send, lambda node, index: None, lambda peer: True


class Bench:
    """A leader whose core notes what it is given."""

    def __init__(self) -> None:
        self.now = 100.0
        self.proposed: list[list[bytes]] = []
        self.core: Any = Core(self.proposed.append)
        self.beats = Beats(N1, ConfState((N1, N2)), lease_s=2.0, grant_window_s=1.0)
        self.beats.near.add(N2)
        self.sent: list[Any] = []
        self.outbound: Any = Sending(self.sent.append)
        self.proposals = Proposals(N1, max_pending_bytes=1 << 20)
        self.batcher = ProposalBatcher(
            self.core, self.proposals, self.beats, self.outbound, lambda peer: True, 1.0, clock=lambda: self.now
        )

    def forward(self, payload: bytes) -> None:
        self.batcher.forwarded(N2, [(ENTRY_NORMAL, payload)])
        self.batcher.turn(100.0)


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_a_forwarded_membership_change_does_not_become_a_command(bench: Bench) -> None:
    bench.batcher.forwarded(N2, [(ENTRY_CONF_CHANGE_V2, b"change")])
    bench.forward(b"a")
    assert bench.proposed == [[b"a"]]


def test_proposals_held_during_a_transfer_are_appended_if_it_fails(bench: Bench) -> None:
    bench.core.transfer_in_progress = True
    bench.forward(b"a")
    bench.forward(b"b")
    assert bench.proposed == []
    assert bench.batcher.has_some
    bench.core.transfer_in_progress = False
    bench.batcher.turn(100.0)
    assert bench.proposed == [[b"a", b"b"]]
    assert not bench.batcher.has_some


def test_proposals_held_during_a_transfer_are_left_to_their_senders_if_it_succeeds(bench: Bench) -> None:
    bench.core.transfer_in_progress = True
    bench.forward(b"a")
    bench.core.transfer_in_progress = False
    bench.core.role, bench.core.leader_id = Role.FOLLOWER, N2
    bench.batcher.turn(100.0)
    bench.core.role, bench.core.leader_id = Role.LEADER, N1
    bench.forward(b"b")
    assert bench.proposed == [[b"b"]]


def test_held_proposals_are_bounded(bench: Bench) -> None:
    """What does not fit is dropped, and what comes after it too: so its sender notices (see `proposals`)."""
    bench.core.transfer_in_progress = True
    for payload in (b"first", bytes(HELD_BYTES_MAX), b"too many"):
        bench.forward(payload)
    bench.core.transfer_in_progress = False
    bench.batcher.turn(100.0)
    assert [len(payload) for payload in bench.proposed[0]] == [5, HELD_BYTES_MAX]
    bench.forward(b"after")
    assert bench.proposed[1] == [b"after"]


def test_proposals_for_a_busy_leader_wait_in_order_and_are_appended_once(bench: Bench) -> None:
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
        bench.batcher.turn(100.0)
    entries = [payload for batch in bench.proposed for payload in batch]
    assert [payload[-5:] for payload in entries] == [b"for 1", b"own 1", b"for 2", b"own 2"]


def test_a_follower_hands_out_no_more_than_its_link_takes(bench: Bench) -> None:
    """What is still here can be refused for certain, and at once."""
    bench.core.role, bench.core.leader_id = Role.FOLLOWER, N2
    bench.proposals.session_opened(5, bench.proposals.nonce)
    answers: list[Exception | None] = []
    bench.proposals.propose(b"command", lambda _, error: answers.append(error), 110.0, 5.0)
    bench.outbound.has_room = lambda peer: False
    bench.batcher.turn(100.0)
    assert bench.sent == []
    bench.proposals.sweep(111.0)
    assert [type(error) for error in answers] == [NotReplicated]


@pytest.mark.parametrize(("sender", "told"), [(N2, False), ("far", True)])
def test_only_a_far_follower_commits_by_itself(bench, sender, told) -> None:
    awaiting = []
    bench.core.await_commit = awaiting.append
    bench.batcher.forwarded(sender, [(ENTRY_NORMAL, b"mail")])
    bench.batcher.turn(100.0)
    assert awaiting == ([sender] if told else [])


@pytest.fixture
def under_way(bench: Bench) -> Bench:
    """A leader with a majority at its site has proposed `a`, which is not committed yet."""
    bench.beats.majority_is_near = True
    bench.forward(b"a")
    bench.core.log.last_index = 10
    return bench


def test_proposals_during_a_batch_form_the_next_batch(under_way: Bench) -> None:
    batcher = under_way.batcher
    under_way.forward(b"b")
    under_way.forward(b"c")
    assert under_way.proposed == [[b"a"]]
    assert not batcher.has_gathered()
    under_way.core.commit_index = 10
    assert batcher.has_gathered()
    assert not batcher.has_gathered(), "one turn is wanted for it, or nothing else would be done while it is refused"
    batcher.turn(100.0)
    assert under_way.proposed == [[b"a"], [b"b", b"c"]]


def test_a_commit_that_is_late_is_not_waited_for(under_way: Bench) -> None:
    under_way.forward(b"b")
    under_way.now += GATHER_S
    under_way.batcher.turn(100.0)
    assert under_way.proposed == [[b"a"], [b"b"]]


def test_a_full_batch_does_not_wait(under_way: Bench) -> None:
    under_way.forward(bytes(GATHER_BYTES_MAX))
    assert len(under_way.proposed) == 2


def test_a_leader_that_needs_another_site_for_a_commit_keeps_nothing_back(bench: Bench) -> None:
    bench.forward(b"a")
    bench.core.log.last_index = 10
    bench.forward(b"b")
    assert bench.proposed == [[b"a"], [b"b"]]


@pytest.mark.parametrize(
    ("voters", "outgoing", "near", "expected"),
    [
        ("abc", "", "b", True),
        ("abc", "", "", False),
        ("abc", "", "l", False),  # a learner commits nothing
        ("abcde", "", "b", False),
        ("abcde", "", "bc", True),
        ("abc", "ade", "b", False),
        ("abc", "ade", "bd", True),
        ("a", "", "l", False),  # alone, its own disk gathers
    ],
)
def test_a_majority_is_near_by_the_answers_of_this_term(voters, outgoing, near, expected) -> None:
    members = ConfState(voters=tuple(voters), voters_outgoing=tuple(outgoing))
    beats = Heartbeats("a", members, lease_s=2.0, grant_window_s=1.0)
    beats.lead(50.0)
    head = encode_heartbeat_response(1, 0, 0, 0, 0, 0, 0, 100_000_000)[FRAME_HEADER_BYTES:]
    for peer in "bcdel":
        beats.decode_response(peer, head, 1, 100.0 + NEAR_S * (0.5 if peer in near else 2))
    assert beats.majority_is_near == expected
    beats.lead(101.0)
    assert not beats.majority_is_near
