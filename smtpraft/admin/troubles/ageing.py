"""Decides whether the queue ages: whether mail waits long for other reasons than one domain's own servers."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

import msgspec

from smtpraft.admin.views import MessageView
from smtpraft.errors import SmtpRaftError
from smtpraft.runtime.tasks import Tasks
from smtpraft.spool.client import SpoolClient
from smtpraft.spool.selection import MailQuery

log = logging.getLogger(__name__)

AGED_S: Final = 3600.0  # greylisting is over by then
AGED_MIN: Final = 5  # a few mistyped addresses are normal
MANY: Final = 100  # so many messages count, however few their cases
EXAMINED_MAX: Final = 1000  # the oldest messages
PAGE: Final = 50  # decoded in one step of the loop
RECIPIENTS_MAX: Final = 10
FRESH_S: Final = 30.0

_MESSAGE: Final = msgspec.json.Decoder(MessageView)


class AgedMail(NamedTuple):
    """The messages that have waited for more than `AGED_S`."""

    messages: int = 0
    reply: str = ""
    """The most frequent of their last replies."""


class OldMessage(NamedTuple):
    """A message that has waited for more than `AGED_S`."""

    foreign_domain: str
    """The domain that it waits for by `mx:`; "" on any other route."""
    reply: str
    case: str
    """Messages with the same case count as one: a dead domain, a full mailbox."""


def aged_mail(old: Iterable[OldMessage]) -> AgedMail:
    """Count `old` without the foreign domain that has most cases. Fewer than `AGED_MIN` cases count as none."""
    messages = list(old)
    domains = Counter(domain for domain in {each.case: each.foreign_domain for each in messages}.values() if domain)
    excused = [domain for domain, _ in domains.most_common(1)]
    counted = [message for message in messages if message.foreign_domain not in excused]
    if len({message.case for message in counted}) < AGED_MIN and len(counted) < MANY:
        return AgedMail()
    return AgedMail(len(counted), Counter(message.reply for message in counted).most_common(1)[0][0])


class QueueAgeing:
    """Examines the oldest messages, on request and at most every `FRESH_S`."""

    def __init__(self, client: SpoolClient, as_old: Callable[[MessageView, str], OldMessage | None]) -> None:
        """`as_old` gets a message and an address that it waits for. It returns None if the message does not count."""
        self._client = client
        self._as_old = as_old
        self._found = AgedMail()
        self._found_at = -FRESH_S
        self._tasks = Tasks(log, vital=False)

    async def current(self, oldest_age_s: float | None, timeout_s: float) -> AgedMail:
        """Return the aged mail. If the disk takes more than `timeout_s`, return the previous result."""
        if oldest_age_s is not None and oldest_age_s < AGED_S:
            self._found, self._found_at = AgedMail(), -FRESH_S
        elif time.monotonic() - self._found_at >= FRESH_S and not self._tasks.running:
            await asyncio.wait([self._tasks.start(self._examine(), "queue-ageing")], timeout=timeout_s)
        return self._found

    async def close(self) -> None:
        """Stop an examination that is under way."""
        await self._tasks.close()

    async def _examine(self) -> None:
        try:
            with contextlib.suppress(SmtpRaftError):  # the node is stopping, or its queue is being replaced
                self._found = aged_mail(await self._old_messages())
        finally:
            self._found_at = time.monotonic()

    async def _old_messages(self) -> list[OldMessage]:
        """Return the oldest messages that wait. Held ones take no place among them, however many there are."""
        before = await self._client.first_after(self._client.now_ms() - round(AGED_S * 1000))
        numbers: list[int] = []
        async for part, _ in self._client.matching(MailQuery(state="waiting"), 0, before):
            numbers += part[: EXAMINED_MAX - len(numbers)]
            if len(numbers) == EXAMINED_MAX:
                break
        found: list[OldMessage] = []
        for at in range(0, len(numbers), PAGE):
            page, _ = await self._client.listing(
                limit=PAGE, recipients_max=RECIPIENTS_MAX, linearizable=False, numbers=numbers[at : at + PAGE]
            )
            for message in map(_MESSAGE.decode, page):
                waiting = (each.address for each in message.recipients if each.state in ("queued", "deferred"))
                if (address := next(waiting, None)) is not None and (old := self._as_old(message, address)):
                    found.append(old)
        return found
