"""Proposals are resent until they are applied, and withdrawn when late. Otherwise their outcome is unknown."""

import asyncio
import itertools
import math
from collections.abc import Iterator

import pytest

from smtpraft.cluster.base import entry_format
from smtpraft.cluster.commands.proposals import OPEN_RETRY_S, REPEAT_BYTES_MAX, Proposals
from smtpraft.errors import NotReplicated, OutcomeUnknown, Stopped
from smtpraft.types import NodeId

ME = NodeId("node-1")


@pytest.fixture
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    loop = asyncio.new_event_loop()
    yield loop
    loop.close()


@pytest.fixture
def proposals() -> Proposals:
    made = Proposals(ME, max_pending_bytes=1000)
    made.open_wanted()
    return made


def open_session(proposals: Proposals, session: int, now: float = 0.0) -> None:
    payload = proposals.take(now)[0]
    nonce, node = entry_format.decode_open(payload)
    assert node == ME
    proposals.session_opened(session, nonce)


def commands(payloads: list[bytes]) -> list[tuple[int, bytes]]:
    return [
        (entry_format.unpack_command(payload)[2], payload[entry_format.COMMAND_HEADER_BYTES :])
        for payload in payloads
        if payload[0] == entry_format.COMMAND
    ]


def test_nothing_is_proposed_before_a_session_is_open(proposals: Proposals, loop: asyncio.AbstractEventLoop) -> None:
    proposals.submit(b"a", loop, 10.0, 5.0)
    assert commands(proposals.take(0.0)) == []
    assert not proposals.has_work(0.1)
    assert proposals.has_work(OPEN_RETRY_S)


def test_commands_leave_in_order_and_their_results_come_back(
    proposals: Proposals, loop: asyncio.AbstractEventLoop
) -> None:
    first = proposals.submit(b"a", loop, 10.0, 5.0)
    open_session(proposals, 5)
    second = proposals.submit(b"b", loop, 10.0, 5.0)
    assert commands(proposals.take(0.1)) == [(1, b"a"), (2, b"b")]
    proposals.resolved(5, 2, "B")
    proposals.resolved(5, 1, "A")
    assert (first.result(), second.result()) == ("A", "B")
    assert len(proposals) == 0
    assert proposals.pending_bytes == 0


def test_everything_unresolved_is_repeated_after_a_change_of_leader(
    proposals: Proposals, loop: asyncio.AbstractEventLoop
) -> None:
    open_session(proposals, 5)
    proposals.submit(b"a", loop, 10.0, 5.0)
    proposals.submit(b"b", loop, 10.0, 5.0)
    proposals.take(0.1)
    proposals.resolved(5, 1, None)
    proposals.retry_all()
    assert commands(proposals.take(0.2)) == [(2, b"b")]


def marks(payloads: list[bytes]) -> list[int]:
    return [entry_format.decode_cancel(payload)[1] for payload in payloads if payload[0] == entry_format.CANCEL]


def test_a_slow_commit_repeats_nothing(proposals: Proposals, loop: asyncio.AbstractEventLoop) -> None:
    """A 5 MB message takes 8 s over a link of 10 Mbit/s, and three times as long if it is sent three times."""
    open_session(proposals, 5)
    future = proposals.submit(b"a", loop, 10.0, 5.0)
    proposals.take(0.1)
    asked = []
    for tenth in range(2, 90):
        proposals.sweep(tenth / 10)
        payloads = proposals.take(tenth / 10)
        assert commands(payloads) == []
        assert sum(map(len, payloads)) <= entry_format.CANCEL_BYTES
        asked += marks(payloads)
    assert 1 <= len(asked) <= 9
    proposals.resolved(5, 1, "A")
    for mark in asked:
        proposals.cancelled(5, mark)
    assert future.result() == "A"
    assert not proposals.has_some


def test_only_dropped_proposals_are_resent(proposals: Proposals, loop: asyncio.AbstractEventLoop) -> None:
    open_session(proposals, 5)
    for command in (b"a", b"b", b"c"):
        proposals.submit(command, loop, 10.0, 5.0)
    proposals.take(0.1)
    proposals.sweep(1.2)
    [mark] = marks(proposals.take(1.2))
    later = proposals.submit(b"d", loop, 10.0, 5.0)
    proposals.take(1.2)
    proposals.resolved(5, 1, "A")
    proposals.resolved(5, 3, "C")
    proposals.cancelled(5, mark)
    assert commands(proposals.take(1.3)) == [(2, b"b")]
    assert not later.done()


def test_a_large_backlog_is_queried_before_it_is_resent_to_a_new_leader(loop: asyncio.AbstractEventLoop) -> None:
    """It may be in that one's log; and a leader that takes in everything twice is soon none."""
    proposals = Proposals(ME, max_pending_bytes=1 << 30)
    proposals.open_wanted()
    open_session(proposals, 5)
    large = bytes(REPEAT_BYTES_MAX)
    for command in (large, b"b"):
        proposals.submit(command, loop, 10.0, 5.0)
        proposals.take(0.1)
    proposals.retry_all()
    payloads = proposals.take(0.2)
    assert commands(payloads) == []
    proposals.resolved(5, 1, "A")
    proposals.cancelled(5, marks(payloads)[0])
    assert commands(proposals.take(0.3)) == [(2, b"b")]


def test_an_unsent_proposal_is_withdrawn_at_once(proposals: Proposals, loop: asyncio.AbstractEventLoop) -> None:
    open_session(proposals, 5)
    future = proposals.submit(b"a", loop, 2.0, 5.0)
    proposals.sweep(2.0)
    with pytest.raises(NotReplicated):
        future.result()
    assert commands(proposals.take(2.1)) == []


def test_a_sent_proposal_is_withdrawn_through_the_log(proposals: Proposals, loop: asyncio.AbstractEventLoop) -> None:
    open_session(proposals, 5)
    future = proposals.submit(b"a", loop, 2.0, 5.0)
    proposals.take(0.1)
    proposals.sweep(2.0)
    assert not future.done()
    assert proposals.take(2.0)[-1] == entry_format.encode_cancel(5, 1)
    proposals.cancelled(5, 1)
    with pytest.raises(NotReplicated):
        future.result()


def test_a_command_applied_before_its_withdrawal_counts(proposals: Proposals, loop: asyncio.AbstractEventLoop) -> None:
    open_session(proposals, 5)
    future = proposals.submit(b"a", loop, 2.0, 5.0)
    proposals.take(0.1)
    proposals.sweep(2.0)
    proposals.take(2.0)
    proposals.resolved(5, 1, "A")
    proposals.cancelled(5, 1)
    assert future.result() == "A"


def test_if_neither_is_seen_the_outcome_is_unknown(proposals: Proposals, loop: asyncio.AbstractEventLoop) -> None:
    open_session(proposals, 5)
    future = proposals.submit(b"a", loop, 2.0, 5.0)
    proposals.take(0.1)
    proposals.sweep(2.0)
    proposals.take(2.0)
    proposals.sweep(7.0)
    with pytest.raises(OutcomeUnknown):
        future.result()
    later = proposals.submit(b"b", loop, 20.0, 5.0)
    _, _, seq, done_below = entry_format.unpack_command(proposals.take(7.1)[-1])
    assert (seq, done_below) == (2, 2), "a copy of the first that is still under way must come too late"
    assert not later.done()


def test_a_closed_session_starts_its_commands_afresh(proposals: Proposals, loop: asyncio.AbstractEventLoop) -> None:
    open_session(proposals, 5)
    proposals.submit(b"a", loop, 10.0, 5.0)
    proposals.take(0.1)
    proposals.sessions_changed({NodeId("node-2"): 3})
    assert proposals.session == 0
    open_session(proposals, 9, now=0.2)
    assert commands(proposals.take(0.3)) == [(2, b"a")]


def test_the_session_of_a_former_process_is_not_ours(proposals: Proposals) -> None:
    proposals.take(0.0)
    proposals.session_opened(4, b"x" * 16)
    assert proposals.session == 0


def test_a_down_is_proposed_until_its_session_is_gone(proposals: Proposals) -> None:
    open_session(proposals, 5)
    down = entry_format.encode_down(3, [ME])
    proposals.propose_down(3, down, leading_term=4)
    assert proposals.take(1.0, 4) == [down]
    assert proposals.take(1.1, 4) == []
    assert proposals.take(1.1 + OPEN_RETRY_S, 4) == [down]
    proposals.sessions_changed({ME: 5})
    assert proposals.take(9.0, 4) == []


def test_a_deposed_leader_never_forwards_its_down_proposal(proposals: Proposals) -> None:
    """Who is down is for the leader of the term to say: its successor may have granted that lease meanwhile."""
    open_session(proposals, 5)
    proposals.propose_down(3, entry_format.encode_down(3, [ME]), leading_term=4)
    assert proposals.take(1.0) == []
    assert proposals.take(1.0, 6) == [], "nor in a later term of its own"


def test_a_node_ends_its_own_session_through_whoever_leads(proposals: Proposals) -> None:
    open_session(proposals, 5)
    down = entry_format.encode_down(5, [NodeId("node-2")])
    proposals.propose_down(5, down)
    assert proposals.take(1.0) == [down]


def test_proposals_beyond_the_byte_limit_are_refused(proposals: Proposals, loop: asyncio.AbstractEventLoop) -> None:
    proposals.submit(b"a" * 900, loop, 10.0, 5.0)
    with pytest.raises(NotReplicated, match="900 bytes"):
        proposals.submit(b"b" * 200, loop, 10.0, 5.0)


def test_closing_leaves_nobody_waiting(proposals: Proposals, loop: asyncio.AbstractEventLoop) -> None:
    open_session(proposals, 5)
    sent = proposals.submit(b"a", loop, 10.0, 5.0)
    proposals.take(0.1)
    kept = proposals.submit(b"b", loop, 10.0, 5.0)
    proposals.close()
    with pytest.raises(OutcomeUnknown):
        sent.result()
    with pytest.raises(Stopped):
        kept.result()


def test_a_caller_that_gave_up_costs_nothing(proposals: Proposals, loop: asyncio.AbstractEventLoop) -> None:
    open_session(proposals, 5)
    future = proposals.submit(b"a", loop, 10.0, 5.0)
    future.cancel()
    proposals.take(0.1)
    proposals.resolved(5, 1, "A")
    assert proposals.pending_bytes == 0


@pytest.fixture
def with_lane(proposals: Proposals) -> Proposals:
    open_session(proposals, 5)
    proposals.lane.want_turn = lambda: None
    return proposals


@pytest.mark.parametrize("in_lane", list(itertools.product([True, False], repeat=3)))
def test_commands_leave_in_the_order_of_their_calls_with_the_lane_too(with_lane: Proposals, in_lane) -> None:
    for command, takes_lane in zip((b"a", b"b", b"c"), in_lane, strict=True):
        if takes_lane:
            assert with_lane.propose_in_lane(command, lambda *_: None, 10.0, int)
        else:
            with_lane.propose(command, lambda *_: None, 10.0, 5.0)
    assert commands(with_lane.take(0.1)) == [(1, b"a"), (2, b"b"), (3, b"c")]


@pytest.mark.parametrize("in_lane", list(itertools.product([True, False], repeat=3)))
def test_commands_that_waited_for_long_leave_in_order_too(with_lane: Proposals, in_lane) -> None:
    for command, takes_lane in zip((b"a", b"b", b"c"), in_lane, strict=True):
        if takes_lane:
            assert with_lane.propose_in_lane(command, lambda *_: None, 10.0, int)
        else:
            with_lane.propose(command, lambda *_: None, math.inf, 5.0)
    with_lane.sweep(with_lane.first_began + 2.0)
    assert not with_lane.lane
    assert commands(with_lane.take(0.1)) == [(1, b"a"), (2, b"b"), (3, b"c")]


def test_a_command_stays_in_the_lane_when_another_is_proposed(with_lane: Proposals) -> None:
    assert with_lane.propose_in_lane(b"a", lambda *_: None, 10.0, int)
    with_lane.propose(b"b", lambda *_: None, 10.0, 5.0)
    with_lane.take(0.1)
    assert len(with_lane.lane) == 1


def test_the_lane_declines_a_deadline_that_it_would_miss(with_lane: Proposals) -> None:
    assert not with_lane.propose_in_lane(b"a", lambda *_: None, 0.5, int)
    assert len(with_lane) == 0


@pytest.mark.parametrize(
    ("behind_wait_s", "applies_until", "gives_up_at"), [(60, 0, 15), (60, 20, 35), (60, 99, 70), (0, 99, 15)]
)
def test_a_node_that_keeps_applying_entries_waits_longer_for_the_outcome(
    loop: asyncio.AbstractEventLoop, behind_wait_s: float, applies_until: int, gives_up_at: int
) -> None:
    now = 0
    proposals = Proposals(ME, max_pending_bytes=1000, clock=lambda: now)
    proposals.behind_wait_s = behind_wait_s
    proposals.open_wanted()
    open_session(proposals, 5)
    result = proposals.submit(b"a", loop, 10.0, 5.0)
    proposals.take(0.1)
    while not result.done():
        now += 1
        if now <= applies_until:
            proposals.applied(now)
        proposals.sweep(now)
    assert (now, type(result.exception())) == (gives_up_at, OutcomeUnknown)
