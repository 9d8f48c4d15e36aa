"""A follower is not blamed for a link that another follower fills."""

from __future__ import annotations

import pytest

from smtpraft.cluster.replication.link_test import LinkTest, crowded_out


def carried(outward_bytes, inward_bytes):
    test = LinkTest()
    for direction, size_bytes in ((test.outward, outward_bytes), (test.inward, inward_bytes)):
        direction.count(1000)
        direction.count(1000 + size_bytes)
    return test


@pytest.mark.parametrize(
    ("slow", "other_bytes", "excused"),
    [
        pytest.param((252_000, 32_745), 358_000, {"n2"}, id="crowded"),
        pytest.param((300_000, 25_000), 40_000, set(), id="the other sends little"),
        pytest.param((300_000, 25_000), 2_000_000, set(), id="the leader's link is wide"),
        pytest.param((300_000, 8000), 400_000, set(), id="too slow even so"),
        pytest.param((16_000, 16_000), 400_000, set(), id="slow both ways"),
    ],
)
def test_only_a_follower_that_is_crowded_out_is_excused(slow, other_bytes, excused):
    assert crowded_out({"n2": carried(*slow), "n3": carried(40_000, other_bytes)}) == excused


def test_the_padding_of_many_followers_excuses_nobody():
    tests = {f"n{number}": carried(40_000, 40_000) for number in range(8)}
    assert not crowded_out(tests | {"slow": carried(300_000, 25_000)})
