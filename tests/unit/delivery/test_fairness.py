"""The shares of a limit, and the order of turns."""

from smtpraft.delivery.fairness import DynamicThreshold, FairQueue
from smtpraft.delivery.streams import NO_WORD


def fill(threshold, *sender_routes):
    before = threshold.used
    while takers := [sender_route for sender_route in sender_routes if threshold.room(sender_route)]:
        threshold.add(takers[threshold.used % len(takers)], 1)
    return threshold.used - before


def test_each_further_sender_on_a_route_gets_a_third_of_what_the_last_one_got():
    threshold = DynamicThreshold(2700)
    assert [fill(threshold, (sender, "mx")) for sender in "abc"] == [900, 300, 100]


def test_no_sender_and_no_route_gets_more_than_half():
    assert 290 < fill(DynamicThreshold(600), *[("shop", str(route)) for route in range(50)]) <= 300
    assert 290 < fill(DynamicThreshold(600), *[(str(sender), "mx") for sender in range(50)]) <= 300


def test_a_name_that_holds_nothing_is_forgotten():
    threshold = DynamicThreshold(9)
    threshold.add(("a", "mx"), 3)
    threshold.add(("a", "mx"), -3)
    assert (threshold.used, threshold.held, threshold.room(("a", "mx"))) == (0, {}, 3)


def test_senders_take_turns_and_so_do_the_routes_of_each():
    queue = FairQueue()
    for sender_route, waiters in {("shop", "mx"): "abcd", ("shop", "store"): "s", ("anna", "mx"): "dx"}.items():
        for waiter in waiters:
            queue.add(sender_route, waiter)
    assert "".join(waiter for _, _, waiter in iter(queue.pop, None)) == "adsxbc"
    assert not list(queue.streams())


def test_a_sender_that_may_not_go_keeps_its_place():
    queue = FairQueue()
    for sender in ("shop", "anna", "bob"):
        queue.add((sender,), sender)
    assert queue.pop(lambda sender_route, waiter: waiter != "shop") == (("anna",), NO_WORD, "anna")
    assert queue.pop() == (("shop",), NO_WORD, "shop")


def test_words_take_turns_within_the_turns_of_their_sender_and_those_beyond_eight_share_one():
    queue = FairQueue()
    for word in "abcdefghijk":
        queue.add(("shop",), word, word)
        queue.add(("shop",), word.upper(), word)
    for waiter in "123":
        queue.add(("anna",), waiter)
    assert "".join(waiter for _, _, waiter in iter(queue.pop, None)) == "a1b2c3defghiABCDEFGHIjJkK"


def test_pop_names_the_word_that_had_the_turn():
    queue = FairQueue()
    queue.add(("shop", "mx"), "example.org", "news")
    queue.add(("shop", "mx"), "example.org", "reset")
    queue.add(("shop", "mx"), "example.net", "reset")
    assert list(iter(queue.pop, None)) == [
        (("shop", "mx"), "news", "example.org"),
        (("shop", "mx"), "reset", "example.net"),
    ]
