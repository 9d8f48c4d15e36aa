"""Splits one sender's mail into streams, so that its password resets pass its own newsletter. No I/O.

A sender is a login or a client's address (`fairness`), and often one program that sends all kinds of mail. A *stream*
is the mail of one sender whose envelope senders begin with the same word:

    news@   News+17@   news-123-abc@    news
    noreply@                            noreply
    no-reply@                           no
    <>   4711@                          (no word)

Only the mail of logins and trusted clients is split by words. All mail from any other client is one stream.

Invariant: streams never enlarge their sender's share. Limits count senders, and senders take turns first. Streams only
decide which message is taken when its sender has the turn, and which messages fill the sender's share.

Each queue keeps at most `WORDS_MAX` words of one sender apart, and puts all further words together (`place_of`). A word
has its *place* in a queue only while its mail waits there, so nothing has to expire.
"""

import re
from collections.abc import Callable, Collection, Mapping
from functools import lru_cache
from typing import Final

from smtpraft.spool.types import MessageInfo

type Stream = tuple[str, str]
"""(sender, word)."""

WORDS_MAX: Final = 8
"""How many words of one sender get turns of their own in one queue. Further words share the place `OTHER_WORDS`."""
OTHER_WORDS: Final = "<others>"
NO_WORD: Final = ""

LIGHT_SHARE: Final = 2 * WORDS_MAX
"""A stream is light while it holds at most 1/16 of what its sender holds. So eight streams are never all light."""
CANDIDATES_MAX: Final = 200  # a light stream looks for a message or courier to displace among this many of the newest
CACHED_MAX: Final = 1000  # clients, and envelope senders

_WORD: Final = re.compile(r"[^\W\d_]{0,32}")  # letters of any script


def place_of(word: str, places: Collection[str]) -> str:
    """Return the key under which `word` waits in a queue. `places` are the keys that its sender already has there."""
    if word in places or len(places) - (OTHER_WORDS in places) < WORDS_MAX:
        return word
    return OTHER_WORDS


class StreamWords:
    """Finds the word of a message. `is_trusted` returns True for the address of a client that may relay."""

    def __init__(self, is_trusted: Callable[[str], bool]) -> None:
        self._is_trusted = is_trusted
        self._first_word = lru_cache(CACHED_MAX)(_first_word)

    def of(self, info: MessageInfo) -> str:
        """Return the word of a message."""
        return self._first_word(info.sender) if info.auth or self._is_trusted(info.client_host) else NO_WORD


class Holdings:
    """Tells light streams from heavy ones, by their recipients in memory.

    Taking turns does not help while a newsletter holds its sender's whole share of a limit and frees none of it, as
    happens at silent servers. A light stream then displaces some mail or couriers of a heavy stream, which leaves the
    sender's total unchanged.
    """

    def __init__(self, held: Mapping[Stream | str, int]) -> None:
        """`held` has the count of each stream and of each sender. The caller keeps it up to date."""
        self._held = held

    def is_light(self, stream: Stream, more: int = 0) -> bool:
        """True if `stream`, even with `more` added, holds at most 1/`LIGHT_SHARE` of what its sender holds."""
        return (self._held.get(stream, 0) + more) * LIGHT_SHARE <= self._held.get(stream[0], 0)

    def yields_to(self, holder: Stream, light: Stream) -> bool:
        """True if `holder` is a heavy stream of the same sender as `light`."""
        return holder[0] == light[0] and not self.is_light(holder)


def _first_word(envelope_sender: str) -> str:
    found = _WORD.match(envelope_sender)
    assert found is not None
    return found[0].lower()
