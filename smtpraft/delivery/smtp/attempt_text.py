"""The text of one SMTP attempt. It is in memory only while there is a session to send it on."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from smtpraft.delivery.attempt import Undeliverable
from smtpraft.delivery.content.text import MailText
from smtpraft.delivery.couriers import WorkSource
from smtpraft.delivery.destination import Job
from smtpraft.delivery.memory import HeldText
from smtpraft.delivery.smtp.pipeline import Attempt
from smtpraft.delivery.smtp.sendas import HEADER_TOO_LONG
from smtpraft.spool.types import MessageInfo

Examine = Callable[[MessageInfo, Sequence[bytes]], Awaitable[MailText]]


class AttemptText:
    """Reads a job's text when it is needed, and again after each `release`."""

    def __init__(
        self, source: WorkSource, job: Job, examine: Examine, gives_way: Callable[[], bool], begun: Attempt | None
    ) -> None:
        """See `TextMemory.read` for `gives_way`. `begun` has brought its text from the fast path."""
        self._source = source
        self._job = job
        self._examine = examine
        self._gives_way = gives_way
        self._held: HeldText | None = None
        self._prepared: MailText | None = None
        self._rewritten = begun.rewritten.content if begun and begun.rewritten else None
        self._taken_unchanged: bool | None = None
        self.content: Sequence[bytes] = (begun.content or ()) if begun else ()
        """The message as it is in the queue; empty while it is not in memory."""
        self.read_error: Exception | None = None
        """What the last `read` has raised. That is no fault of the message or its server."""

    async def read(self) -> Sequence[bytes]:
        """Return `content`. Raises as `TextMemory.read`."""
        if not self.content and self._held is None:
            try:
                self._held = await self._source.texts.read(self._job, self._gives_way)
            except Exception as error:
                self.read_error = error
                raise
            self.content = self._held.content
        return self.content

    async def prepared(self) -> MailText:
        """Return the message as it leaves. Raises as `read`, and StepFailed and Undeliverable."""
        if self._prepared is None:
            self._prepared = await self._prepare(await self.read())
            self._prepared.taken_unchanged = self._taken_unchanged
        return self._prepared

    async def release_spare_room(self, *, takes_eight_bit: bool) -> None:
        """See `TextMemory.release_spare_room`."""
        if self._held is not None:
            await self._source.texts.release_spare_room(self._held, takes_eight_bit=takes_eight_bit)

    def release(self) -> None:
        """Give up the text. What the attempt has learnt about its server stays."""
        if self._prepared is not None:
            self._taken_unchanged = self._prepared.taken_unchanged
        if self._held is not None:
            self._source.texts.release(self._held)
        self._held = self._prepared = self._rewritten = self.read_error = None
        self.content = ()

    async def _prepare(self, content: Sequence[bytes]) -> MailText:
        info, queue, held = self._job.item.info, self._job.queue, self._held
        if queue.rewrites:
            rewritten = self._rewritten or await self._source.rewriter.content(info, content, queue.destination.send_as)
            if rewritten is None:
                raise Undeliverable(HEADER_TOO_LONG)
            return await self._examine(info, rewritten)
        if held is None or len(self._job.item.jobs) == 1:
            return await self._examine(info, content)
        async with held.lock:
            held.examined = held.examined or await self._examine(info, content)
        return held.examined.shared()
