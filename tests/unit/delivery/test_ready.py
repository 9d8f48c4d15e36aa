"""Whose message is taken next at one destination."""

from msgspec.structs import replace

from smtpraft.delivery.fairness import sender_of
from smtpraft.delivery.routes import DISCARD
from smtpraft.delivery.schedule.connection_limits import STORE
from smtpraft.delivery.schedule.destination import DestinationQueue, Ready
from smtpraft.delivery.schedule.job import Item, Job
from smtpraft.delivery.streams import NO_WORD

from .schedules import message

QUEUE = DestinationQueue(DISCARD, limits=STORE, probe_s=60, jitter=lambda: 1.0)


def job(number: int, sender: str = "", *, is_bounce: bool = False, word: str = NO_WORD) -> Job:
    info = replace(message(number), client_host=sender, is_bounce=is_bounce)
    stream = (sender_of(info), word)
    return Job(Item(info, stream), stream, QUEUE, (0,))


def names(jobs: list[Job]) -> list[str]:
    return [job.item.info.client_host for job in jobs]


def test_a_newsletter_does_not_hold_up_a_new_password() -> None:
    ready = Ready()
    ready.extend([job(number, "shop") for number in range(1, 1001)])
    ready.append(job(1001, "anna"))
    ready.append(job(1002, "anna"))
    taken = [ready.popleft() for _ in range(4)]
    assert names(taken) == ["shop", "anna", "shop", "anna"]
    numbers = [ready.popleft().item.info.id for _ in range(len(ready))]
    assert numbers == sorted(numbers), "one sender's messages keep their order"


def worded(number: int, sender: str, word: str) -> Job:
    return job(number, sender, word=word)


def test_words_take_turns_within_the_turns_of_their_sender() -> None:
    ready = Ready()
    ready.extend([worded(number, "shop", "news") for number in range(1, 100)])
    ready.extend([worded(number, "anna", "anna") for number in range(100, 200)])
    ready.append(worded(200, "shop", "accounts"))
    assert [ready.popleft().stream[1] for _ in range(6)] == ["news", "anna", "accounts", "anna", "news", "anna"]


def test_words_beyond_eight_share_a_turn() -> None:
    ready = Ready()
    ready.extend([worded(number, "shop", word) for number, word in enumerate("aabbccddeeffgghhijk", start=1)])
    assert "".join(ready.popleft().stream[1] for _ in range(len(ready))) == "abcdefghiabcdefghjk"


def test_many_words_do_not_protect_a_sender_from_eviction() -> None:
    ready = Ready()
    ready.extend([worded(number, "shop", word) for number, word in enumerate("abcdefgh" * 2, start=1)])
    ready.extend([worded(number, "anna", "anna") for number in range(20, 26)])
    assert names(ready.newest(10)) == ["shop"] * 10


def test_bounces_come_last_but_not_never() -> None:
    ready = Ready()
    ready.extend([job(1, "", is_bounce=True), *(job(number, "a") for number in range(2, 30))])
    places = [ready.popleft().item.info.is_bounce for _ in range(len(ready))]
    assert places.index(True) == 9


def test_eviction_takes_the_newest_message_of_the_largest_sender() -> None:
    ready = Ready()
    ready.extend([job(number, "shop") for number in range(1, 9)])
    ready.extend([job(9, "anna"), job(10, "anna"), job(11, "ben")])
    gone = ready.newest(6)
    assert names(gone) == ["shop"] * 6
    assert [job.item.info.id for job in gone] == sorted((job.item.info.id for job in gone), reverse=True)
    assert sorted(names([ready.popleft() for _ in range(5)])) == ["anna", "anna", "ben", "shop", "shop"]


def test_a_message_put_back_at_the_front_is_taken_first() -> None:
    ready = Ready()
    ready.extend([job(1, "a"), job(2, "a"), job(3, "b")])
    first = ready.popleft()
    ready.appendleft(first)
    assert ready.popleft() is first
