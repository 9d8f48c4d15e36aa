"""Takes a copy of each delivery to a mail store, and has it written on a thread. No delivery waits for that.

A message's text may be gone from the queue as soon as its delivery is recorded. So the text is secured before the
store answers: an attempt hands over a short text, and a long text is written to a draft while it is sent. A draft keeps
the parts that delivery reads ahead of it, so it needs the queue only while the disk is slower than the mail store.

The number and the size of the copies that wait for the disk are bounded. A copy that cannot be written is *missing*: it
is counted, logged and shown by `status`. Copies are not synced, so a crash loses the newest copies, and these are not
counted as missing.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from smtpraft.delivery.copies.files import StoreDelivery, delivery_record, text_record
from smtpraft.delivery.copies.folder import CopyDraft, CopyFolder, FolderUsage, MissingCopies, ShortCopy
from smtpraft.delivery.interfaces import MailQueue
from smtpraft.delivery.routes import Destination, RouteKind, Routes
from smtpraft.delivery.schedule.destination import Job
from smtpraft.errors import SmtpRaftError
from smtpraft.features import Feature
from smtpraft.runtime.disk_thread import DiskThread
from smtpraft.runtime.tasks import Tasks
from smtpraft.spool.types import MessageId, MessageInfo, MessageNotFound

log = logging.getLogger(__name__)

SHORT_BYTES_MAX: Final = 1024 * 1024
BACKLOG_BYTES_MAX: Final = 32 * 1024 * 1024  # of short copies
BATCH_BYTES: Final = 1024 * 1024
DRAFTS_MAX: Final = 200  # each has a descriptor
AHEAD_BYTES_MAX: Final = 32 * 1024 * 1024  # of the parts that all drafts have got from delivery
READS_MAX: Final = 4  # parts that drafts have read by themselves
PAUSE_S: Final = 0.02  # to collect a batch. Reports wait longer, so a crash rarely loses only the copy
UPKEEP_S: Final = 1.0
HUNG_S: Final = 10.0
CLOSE_S: Final = 2.0
LEVEL_WAIT_S: Final = 5.0  # a new cluster reaches its level a second or two after its first mail
LOG_EVERY_S: Final = 1.0
IDS_MAX: Final = 5
_COPY_BYTES: Final = 256  # about what a `ShortCopy` takes in memory besides its records

TOO_SLOW: Final = "the disk is too slow, or hangs"
STOPPED: Final = "the node was stopped before the disk had taken them"
TEXT_GONE: Final = "the message had left the queue before the disk had taken its text"
LEVEL_TOO_LOW: Final = f"copies need level {Feature.MAILBOX_COPIES}, and the upgrade to it is not finished"


class CopiesState(NamedTuple):
    """The copies of one node. Times are cluster time."""

    keep_ms: int
    usage: FolderUsage
    missing: MissingCopies | None
    waiting: int
    """The copies that are not written yet."""
    problem: str
    """Why old copies cannot be deleted at the moment, or `TOO_SLOW` if the disk hangs. Otherwise empty."""


class _LongCopy:
    """The draft of a long text, and the deliveries that wait to be added to it."""

    def __init__(self, info: MessageInfo) -> None:
        self.info = info
        self.next_place = 0
        """The index of the first part that is not being written yet."""
        self.ahead: dict[int, bytes] = {}
        """Later parts that delivery has read, by index."""
        self.deliveries: list[bytes] = []
        self.has_attempt = True
        self.changed = asyncio.Event()
        self.problem = ""
        """Set once the draft has failed."""


class MailboxCopies:
    """The copies of one node. Call `configure` and `start`; to stop, `close`."""

    def __init__(self, folder: CopyFolder, client: MailQueue, level: Callable[[], int]) -> None:
        self._folder = folder
        self._client = client
        self._level = level
        self._keep_ms = 0
        self._routes = Routes(())
        self._tasks = Tasks(log, vital=False)
        self._thread = DiskThread("copies")
        self._texts: dict[Job, Sequence[bytes] | _LongCopy] = {}
        """The text of each running attempt, or its draft."""
        self._backlog: deque[ShortCopy] = deque()
        """A copy stays here until it is written."""
        self._backlog_bytes = 0
        self._long_copies: set[_LongCopy] = set()
        self._unfilled: dict[MessageId, list[_LongCopy]] = {}
        """The drafts whose text is not completely written yet, by message."""
        self._reads = asyncio.Semaphore(READS_MAX)
        self._ahead_bytes = 0
        self._has_work = asyncio.Event()
        self._usage = FolderUsage()
        self._problem = ""
        self._missing: MissingCopies | None = None
        self._saved_missing: MissingCopies | None = None
        self._logged_at = -LOG_EVERY_S
        self._level_deadline: float | None = None
        self.written_count = 0
        self.missed_count = 0
        """`written_count` and `missed_count` count transactions since the process started."""

    def configure(self, keep_s: float, routes: Routes) -> None:
        """Keep new copies for `keep_s`, or make none if that is 0. The existing copies keep their time."""
        self._keep_ms = round(keep_s * 1000)
        self._routes = routes

    def start(self) -> None:
        """Begin to write new copies and to delete old copies. Deleting goes on while copies are turned off."""
        self._tasks.start(self._run(), "copies")

    async def close(self) -> None:
        """Write the waiting copies, for at most `CLOSE_S`. Call this when the attempts have ended."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                while self._waiting_count():  # noqa: ASYNC110 - only a stop waits for this
                    await asyncio.sleep(PAUSE_S)
        await self._tasks.close()
        self._miss([copy.message for copy in self._backlog], STOPPED)
        with contextlib.suppress(TimeoutError, OSError):
            async with asyncio.timeout(CLOSE_S / 4):
                await self._save_missing()
        self._thread.close()

    def state(self) -> CopiesState:
        """Return the state as of the last upkeep. It touches no disk."""
        problem = TOO_SLOW if self._thread.busy_s() >= HUNG_S else self._problem
        return CopiesState(self._keep_ms, self._usage, self._missing, self._waiting_count(), problem)

    # --- Attempts

    def are_wanted(self, destination: Destination) -> bool:
        """True if copies are turned on, and `destination` is a mail store."""
        if not self._keep_ms:
            return False
        return destination.transport is RouteKind.LMTP or destination in self._routes.smtp_stores

    def has_text(self, job: Job) -> bool:
        """True if the job's attempt has called `hold_short` or `begin_long`."""
        return job in self._texts

    def lacks_text(self, job: Job) -> bool:
        """True if the job's attempt has a recipient that needs a copy, and has not secured its text yet."""
        if not self.are_wanted(job.queue.destination) or self.has_text(job):
            return False
        return bool(self._for_mailboxes(job, [recipient.address for recipient in job.recipients]))

    def hold_short(self, job: Job, text: Sequence[bytes]) -> None:
        """Keep the whole text of an attempt, of up to `SHORT_BYTES_MAX`, until `end_attempt`."""
        self._texts[job] = text

    def begin_long(self, job: Job) -> None:
        """Begin to write the text of an attempt, which must call `end_attempt`."""
        self._texts[job] = self._begin_draft(job.item.info)

    def take_part(self, message: MessageId, place: int, part: bytes) -> None:
        """Keep a part that delivery has read, if a draft still needs it and there is room."""
        for copy in self._unfilled.get(message, ()):
            if place >= copy.next_place and place not in copy.ahead and self._ahead_bytes < AHEAD_BYTES_MAX:
                copy.ahead[place] = part
                self._ahead_bytes += len(part)

    def end_attempt(self, job: Job) -> None:
        """Drop the text of an attempt, unless one of its deliveries still needs it."""
        text = self._texts.pop(job, None)
        if isinstance(text, _LongCopy):
            text.has_attempt = False
            text.changed.set()

    def delivered(self, job: Job, addresses: Sequence[str], content: Sequence[bytes]) -> None:
        """Copy a delivery to a mail store. `content` is what the attempt has of the text, which may be nothing."""
        addresses = self._for_mailboxes(job, addresses)
        if not addresses:
            return
        info = job.item.info
        text = self._texts.get(job)
        if text is None and sum(map(len, content)) == info.size_bytes <= SHORT_BYTES_MAX:
            text = content
        record = self._record(info.id, info.sender, addresses)
        if text is None:
            self._add_late(info, record)
        elif isinstance(text, _LongCopy):
            self._add_long(text, record)
        else:
            self._add_short(info.id, text, record)

    def delivered_fast(self, job: Job) -> None:
        """Like `delivered`, for all recipients of a fast job."""
        addresses = self._for_mailboxes(job, job.addresses)
        if not addresses:
            return
        record = self._record(job.id, job.sender, addresses)
        view = self._client.body_view(job.epoch, job.offset, job.size_bytes)
        if view is None:
            self._add_late(job.origin.info(), record)
        else:
            self._add_short(job.id, (view,), record)

    def _for_mailboxes(self, job: Job, addresses: Sequence[str]) -> Sequence[str]:
        """Return `addresses` without those that an SMTP server only relays."""
        if job.queue.destination.transport is RouteKind.LMTP:
            return addresses
        return [address for address in addresses if self._routes.has_domain_of(address)]

    def _record(self, message: MessageId, sender: str, addresses: Sequence[str]) -> bytes:
        delivered_ms = self._client.to_wall_ms(self._client.now_ms())
        return delivery_record(StoreDelivery(message, sender, addresses, delivered_ms))

    # --- Short texts, and upkeep

    def _add_short(self, message: MessageId, text: Sequence[bytes | memoryview], record: bytes) -> None:
        if self._backlog_bytes >= BACKLOG_BYTES_MAX:
            self._miss([message], TOO_SLOW)
            return
        copy = ShortCopy(message, text_record(message, text), record)
        self._backlog.append(copy)
        self._backlog_bytes += _memory_bytes(copy)
        self._has_work.set()

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        self._saved_missing = await self._thread.run(self._folder.load_missing)
        self._missing = _joined(self._saved_missing, self._missing)
        upkeep_at = 0.0
        while True:
            self._has_work.clear()
            if self._backlog:
                await self._write_batch()
            deadline: float | None = upkeep_at
            if loop.time() >= upkeep_at:
                await self._upkeep()
                upkeep_at = loop.time() + UPKEEP_S
                has_files = self._usage.oldest or self._missing or self._problem
                deadline = upkeep_at if has_files else None  # a node without copies is never woken
            if not self._backlog:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(deadline):
                        await self._has_work.wait()
            if self._backlog_bytes < BATCH_BYTES:
                await asyncio.sleep(PAUSE_S)

    async def _write_batch(self) -> None:
        batch: list[ShortCopy] = []
        batch_bytes = 0
        for copy in self._backlog:
            batch.append(copy)
            batch_bytes += _memory_bytes(copy)
            if batch_bytes >= BATCH_BYTES:
                break
        try:
            await self._wait_level()
            await self._thread.run(self._folder.append, batch, self._client.now_ms(), self._keep_ms)
        except OSError as error:
            self._miss([copy.message for copy in batch], _reason(error))
        else:
            self.written_count += len(batch)
        for _ in batch:
            self._backlog.popleft()
        self._backlog_bytes -= batch_bytes

    async def _upkeep(self) -> None:
        now_ms = self._client.now_ms()
        if self._missing is not None and self._missing.expires_ms <= now_ms:
            self._missing = None
        try:
            self._usage = await self._thread.run(self._folder.upkeep, now_ms)
        except OSError as error:
            if not self._problem:
                log.warning("old mailbox copies cannot be deleted reason=%r", _reason(error))
            self._problem = _reason(error)
        else:
            self._problem = ""
        with contextlib.suppress(OSError):  # the next upkeep tries again
            await self._save_missing()

    async def _wait_level(self) -> None:
        """Return once copies may be written. Raises OSError if the cluster stays below their level."""
        loop = asyncio.get_running_loop()
        self._level_deadline = self._level_deadline or loop.time() + LEVEL_WAIT_S
        while self._level() < Feature.MAILBOX_COPIES:
            if loop.time() >= self._level_deadline:
                raise OSError(LEVEL_TOO_LOW)
            await asyncio.sleep(PAUSE_S)

    def _waiting_count(self) -> int:
        return len(self._backlog) + sum(len(copy.deliveries) for copy in self._long_copies)

    # --- Long texts

    def _begin_draft(self, info: MessageInfo) -> _LongCopy:
        copy = _LongCopy(info)
        if len(self._long_copies) >= DRAFTS_MAX:
            copy.problem = TOO_SLOW
        else:
            self._long_copies.add(copy)
            self._unfilled.setdefault(info.id, []).append(copy)
            self._tasks.start(self._write_long(copy), "copies-draft")
        return copy

    def _add_long(self, copy: _LongCopy, record: bytes) -> None:
        if copy.problem:
            self._miss([copy.info.id], copy.problem)
        else:
            copy.deliveries.append(record)
            copy.changed.set()

    def _add_late(self, info: MessageInfo, record: bytes) -> None:
        """Copy a text that was not secured before its delivery.

        That happens if the text has only just left the log's memory, or if copies were just turned on.
        """
        copy = self._begin_draft(info)
        copy.has_attempt = False
        self._add_long(copy, record)

    async def _write_long(self, copy: _LongCopy) -> None:
        draft = CopyDraft(copy.info.id, copy.info.size_bytes)
        problem = STOPPED
        try:
            await self._fill(draft, copy)
            while copy.has_attempt or copy.deliveries:
                await self._publish(draft, copy)
        except MessageNotFound:
            problem = TEXT_GONE
        except (OSError, SmtpRaftError) as error:  # delivery reads the same text, and stops the node if it is damaged
            problem = _reason(error)
        finally:
            copy.problem = problem
            self._miss([copy.info.id] * len(copy.deliveries), problem)
            copy.deliveries.clear()
            ended = self._thread.run(self._folder.end_draft, draft)
            ended.add_done_callback(lambda _: self._long_copies.remove(copy))

    async def _fill(self, draft: CopyDraft, copy: _LongCopy) -> None:
        """Write the text, unless its attempt ends without a delivery first."""
        try:
            await self._wait_level()
            await self._thread.run(self._folder.begin_draft, draft)
            while copy.next_place < len(copy.info.parts) and (copy.has_attempt or copy.deliveries):
                if copy.next_place in copy.ahead:
                    await self._write_ahead(draft, copy)
                else:
                    await self._read_and_write(draft, copy)
        finally:
            self._ahead_bytes -= sum(map(len, copy.ahead.values()))
            copy.ahead.clear()
            self._unfilled[draft.message].remove(copy)
            if not self._unfilled[draft.message]:
                del self._unfilled[draft.message]

    async def _write_ahead(self, draft: CopyDraft, copy: _LongCopy) -> None:
        """Write all consecutive parts that delivery has brought."""
        parts = []
        while copy.next_place in copy.ahead:
            parts.append(copy.ahead.pop(copy.next_place))
            copy.next_place += 1
        try:
            await self._thread.run(self._folder.extend_draft, draft, *parts)
        finally:
            self._ahead_bytes -= sum(map(len, parts))

    async def _read_and_write(self, draft: CopyDraft, copy: _LongCopy) -> None:
        """Read the next part from the queue and write it, unless delivery brings it meanwhile."""
        async with self._reads:
            place = copy.next_place
            if place in copy.ahead:
                return
            try:
                part = await self._client.body_part(draft.message, copy.info.parts[place])
            except MessageNotFound:
                if place in copy.ahead:
                    return
                raise
            if place not in copy.ahead:
                copy.next_place += 1
                await self._thread.run(self._folder.extend_draft, draft, part)

    async def _publish(self, draft: CopyDraft, copy: _LongCopy) -> None:
        """Write the deliveries that wait. If there are none, wait for a change."""
        count = len(copy.deliveries)
        if not count:
            copy.changed.clear()
            await copy.changed.wait()
            return
        records = b"".join(copy.deliveries)
        await self._thread.run(self._folder.publish_draft, draft, records, self._client.now_ms(), self._keep_ms)
        del copy.deliveries[:count]
        self.written_count += count
        self._has_work.set()

    # --- Missing copies

    def _miss(self, messages: Sequence[MessageId], reason: str) -> None:
        if not messages:
            return
        self.missed_count += len(messages)
        now_ms = self._client.now_ms()
        missed = MissingCopies(len(messages), now_ms, now_ms, now_ms + self._keep_ms, reason, [*messages[-IDS_MAX:]])
        self._missing = missing = _joined(self._missing, missed) or missed
        self._has_work.set()
        now = asyncio.get_running_loop().time()
        if now >= self._logged_at + LOG_EVERY_S or reason == STOPPED:
            self._logged_at = now
            log.warning("mailbox copies are missing count=%d last_id=%s reason=%r", missing.count, messages[-1], reason)

    async def _save_missing(self) -> None:
        missing = self._missing
        if missing != self._saved_missing and self._level() >= Feature.MAILBOX_COPIES:
            await self._thread.run(self._folder.save_missing, missing)
            self._saved_missing = missing


def _joined(earlier: MissingCopies | None, later: MissingCopies | None) -> MissingCopies | None:
    if earlier is None or later is None:
        return earlier or later
    ids = [*dict.fromkeys((*earlier.ids, *later.ids))][-IDS_MAX:]
    expires_ms = max(earlier.expires_ms, later.expires_ms)
    return MissingCopies(earlier.count + later.count, earlier.first_ms, later.last_ms, expires_ms, later.reason, ids)


def _memory_bytes(copy: ShortCopy) -> int:
    return len(copy.text) + len(copy.delivery) + _COPY_BYTES


def _reason(error: Exception) -> str:
    return getattr(error, "strerror", None) or str(error)
