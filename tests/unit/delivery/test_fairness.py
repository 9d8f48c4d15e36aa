"""The shares of a limit, and the order of turns."""

from __future__ import annotations

from smtpraft.delivery.fairness import Shares, Turns


def fill(shares, *flows):
    before = shares.used
    while takers := [flow for flow in flows if shares.room(flow)]:
        shares.add(takers[shares.used % len(takers)], 1)
    return shares.used - before


def test_each_further_sender_on_a_route_gets_a_third_of_what_the_last_one_got():
    shares = Shares(2700)
    assert [fill(shares, (sender, "mx")) for sender in "abc"] == [900, 300, 100]


def test_no_sender_and_no_route_gets_more_than_half():
    assert 290 < fill(Shares(600), *[("shop", str(route)) for route in range(50)]) <= 300
    assert 290 < fill(Shares(600), *[(str(sender), "mx") for sender in range(50)]) <= 300


def test_a_name_that_holds_nothing_is_forgotten():
    shares = Shares(9)
    shares.add(("a", "mx"), 3)
    shares.add(("a", "mx"), -3)
    assert (shares.used, shares._held, shares.room(("a", "mx"))) == (0, {}, 3)


def test_senders_take_turns_and_so_do_the_routes_of_each():
    turns = Turns()
    for flow, waiters in {("shop", "mx"): "abcd", ("shop", "store"): "s", ("anna", "mx"): "dx"}.items():
        for waiter in waiters:
            turns.add(flow, waiter)
    assert "".join(waiter for _, waiter in iter(turns.pop, None)) == "adsxbc"
    assert not list(turns.streams())


def test_a_flow_that_may_not_go_keeps_its_place():
    turns = Turns()
    for sender in ("shop", "anna", "bob"):
        turns.add((sender,), sender)
    assert turns.pop(lambda flow, waiter: waiter != "shop") == (("anna",), "anna")
    assert turns.pop() == (("shop",), "shop")


def test_words_take_turns_within_the_turns_of_their_sender_and_those_beyond_eight_share_one():
    turns = Turns()
    for word in "abcdefghijk":
        turns.add(("shop",), word, word)
        turns.add(("shop",), word.upper(), word)
    for waiter in "123":
        turns.add(("anna",), waiter)
    assert "".join(waiter for _, waiter in iter(turns.pop, None)) == "a1b2c3defghiABCDEFGHIjJkK"
