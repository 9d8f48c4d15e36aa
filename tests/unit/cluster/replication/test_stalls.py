from __future__ import annotations

from types import SimpleNamespace

import pytest

from smtpraft.cluster.network import progress
from smtpraft.cluster.network.progress import Cause, ProgressReport
from smtpraft.cluster.replication.stalls import Stalls, are_half_well
from smtpraft.cluster.upkeep.vitals import Vitals
from smtpraft.consensus import Role
from smtpraft.fastlog import FRAME_HEADER_BYTES

OPTIONS = SimpleNamespace(node_id="a", election="raft", election_timeout_ms=150, contact_window_s=0.3, lease_ms=3000)


@pytest.mark.parametrize(
    ("well", "slow", "is_judged"),
    [(0, 0, False), (1, 0, True), (0, 2, False), (1, 1, True), (1, 2, False), (1, 3, False), (2, 2, True)],
)
def test_a_starved_node_is_judged_only_if_half_of_the_others_have_no_pauses(well, slow, is_judged):
    assert are_half_well([ProgressReport()] * well + [ProgressReport(is_slow=True)] * slow) is is_judged


@pytest.mark.parametrize("cause", [Cause.LINK, Cause.CPU])
def test_a_node_that_is_idle_because_it_is_stalled_is_no_measure_for_the_busy_ones(cause):
    assert not are_half_well([ProgressReport(cause=cause), ProgressReport(is_slow=True)])
    assert are_half_well([ProgressReport(cause=cause), ProgressReport()])


def starve_leader(*, compacted_index=0, well_seconds=()):
    """Return the leader's verdicts by time, and the times at which it tries, in vain, to hand over."""
    now, late_s, transfers = 0.0, 0.0, []
    rows = [SimpleNamespace(id=name, match_index=0) for name in "abc"]
    core = SimpleNamespace(role=Role.LEADER, term=1, leader_id="a", applied_index=0, commit_index=0)
    core.members, core.log = lambda: rows, SimpleNamespace(last_index=0, prev_index=compacted_index)
    core.conf_state, core.transfer_leader = SimpleNamespace(voters="abc"), lambda node: transfers.append(now)
    beats = SimpleNamespace(contact_at=lambda node: now, round_trip_s={}, applied={}, short_of_room=())
    runtime = SimpleNamespace(cpu_s=lambda: 0.05 * now, children_cpu_s=lambda: 0.0)
    vitals = Vitals(OPTIONS, SimpleNamespace(write_age_s=lambda: 0.0), core, runtime, now)
    stalls = Stalls(OPTIONS, core, beats, SimpleNamespace(first_began=1e9), SimpleNamespace(who={}.get), vitals)
    causes = {}
    while (now := now + 0.25) <= 15:
        late_s += 0.0 if int(now - 0.1) in well_seconds else 0.225
        vitals.observe(now, 0, late_s)
        stalls.sweep(now)
        causes[now] = stalls.causes()
    return causes, transfers


@pytest.mark.parametrize(("compacted_index", "first_s"), [(0, 2), (1, 5)])
def test_a_starved_leader_stays_a_little_longer_for_a_member_that_needs_a_snapshot(compacted_index, first_s):
    assert starve_leader(compacted_index=compacted_index)[1][0] == first_s


def test_a_starved_leader_that_cannot_hand_over_is_stalled_in_the_end():
    causes, _ = starve_leader()
    assert (causes[1], causes[6], causes[10]) == ({}, {"a": "starved"}, {"a": "cpu"})


def test_short_spells_of_starvation_do_not_stall_a_leader_before_it_tries_to_hand_over():
    causes, transfers = starve_leader(compacted_index=1, well_seconds=(3, 7))
    assert (transfers[0], causes[14]) == (13, {"a": "starved"})


def lead_over_links(bytes_per_s, padding_bytes=0, ping_s=0.001):
    """Lead for 20 s while an entry waits. Return when each node was stalled, and how often "b" had to pad."""
    now, asked, verdicts = 0.0, dict.fromkeys(bytes_per_s, 0), {}
    rows = [SimpleNamespace(id=name, match_index=0) for name in "abc"]
    core = SimpleNamespace(role=Role.LEADER, term=1, leader_id="a", applied_index=0, commit_index=0)
    core.members, core.log = lambda: rows, SimpleNamespace(last_index=1)
    core.conf_state, core.step_down = SimpleNamespace(voters="abc", voters_outgoing=""), lambda: None
    beats = SimpleNamespace(contact_at=lambda node: now, round_trip_s={}, applied={}, short_of_room=())

    def send_control(node, frame):
        asked[node] += progress.decode(progress.StallVerdict, frame[FRAME_HEADER_BYTES:]).wants_padding

    transport = SimpleNamespace(
        who=lambda node: SimpleNamespace(version=progress.VERSION_MIN),
        bulk_bytes=lambda node: int(now * bytes_per_s[node]) + asked[node] * padding_bytes,
        backlog_bytes=lambda node: 1,
        send_control=send_control,
        traffic=lambda: dict.fromkeys(bytes_per_s, SimpleNamespace(round_trips_s=(ping_s,))),
    )
    vitals = Vitals(OPTIONS, None, core, SimpleNamespace(cpu_s=float, children_cpu_s=float), now)
    stalls = Stalls(OPTIONS, core, beats, SimpleNamespace(first_began=1e9), transport, vitals)
    while (now := now + 0.25) <= 20:
        stalls.sweep(now)
        report = progress.encode(ProgressReport(received_bytes=int(now * 250_000)))
        for node in bytes_per_s:
            stalls.receive(node, progress.FRAME_REPORT, report[FRAME_HEADER_BYTES:], now)
        verdicts = dict.fromkeys(stalls.causes(), now) | verdicts
    return verdicts, asked["b"]


@pytest.mark.parametrize(
    ("bytes_per_s", "ping_s", "stalled_at"),
    [
        pytest.param({"b": 6000, "c": 200_000}, 0.08, {}, id="crowded out"),
        pytest.param({"b": 6000, "c": 200_000}, 0.001, {"b": 2.75}, id="slow alone"),
        pytest.param({"b": 0, "c": 200_000}, 0.08, {"b": 8.75}, id="broken beside a full link"),
        pytest.param({"b": 4000, "c": 4000}, 0.08, {"a": 2.75}, id="slow at the leader"),
    ],
)
def test_a_follower_gets_more_time_only_while_the_good_links_are_congested(bytes_per_s, ping_s, stalled_at):
    assert lead_over_links(bytes_per_s, ping_s=ping_s)[0] == stalled_at


def test_a_link_that_passes_gets_padding_at_most_every_two_seconds():
    assert lead_over_links({"b": 0, "c": 200_000}, progress.PADDING_BYTES) == ({}, 10)


def test_padding_that_a_full_link_has_lost_in_part_is_sent_again():
    assert lead_over_links({"b": 0, "c": 200_000}, progress.PADDING_BYTES // 2, ping_s=0.08)[0] == {}
