"""Lets kept mail follow a corrected address when an operator releases it.

Each failed recipient is looked up again, by the local address that the client wrote. If that now leads elsewhere, the
message is queued anew, under another id, and the kept one is deleted. A queued envelope never changes: the history and
the delivery results name recipients by their places in it. A crash between the two steps leaves both messages.

A recipient stays as it is if its address is refused, cannot be looked up, or is one that a rule redirects.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence
from typing import Final

from msgspec.structs import replace

from smtpraft.policy.recipients.result import RecipientAnswer, Recipients, forwarded
from smtpraft.policy.rules.queued import AddressRules
from smtpraft.protocols.mail.mailbox import canonical_address, split
from smtpraft.runtime.tasks import Tasks
from smtpraft.smtp.command import NO_DSN, original_recipient
from smtpraft.smtp.trace import message_id_of
from smtpraft.spool.bulk import DEADLINE_S
from smtpraft.spool.client import SpoolClient
from smtpraft.spool.types import DsnRequest, Envelope, MessageInfo, MessageNotFound, Recipient

log = logging.getLogger(__name__)

LOOKUPS_S: Final = 2.0  # a mail store that hangs must not let the operator's command time out
AT_ONCE: Final = 32
AT_ONCE_BYTES_MAX: Final = 1024 * 1024  # larger messages are read one at a time


class Corrections:
    """Its method `apply` is `BulkChanges.before_release`."""

    def __init__(
        self, client: SpoolClient, recipients: Recipients, serves: Callable[[str], bool], rules: AddressRules
    ) -> None:
        """`serves` is True for a local domain."""
        self._client = client
        self._recipients = recipients
        self._serves = serves
        self._rules = rules
        self._tasks = Tasks(log, vital=False)
        self._one_release = asyncio.Lock()
        self._large = asyncio.Semaphore(1)
        self._small = asyncio.Semaphore(AT_ONCE)

    async def apply(self, numbers: Sequence[int]) -> int:
        """Queue those of the messages anew that are kept and need it, and return their count.

        It goes on if the caller is cancelled. Raises what `SpoolClient.accept` raises.
        """
        if not self._client.counts()["kept"]:
            return 0
        results = await asyncio.shield(self._tasks.start(self._apply(numbers), "corrections"))
        for result in results:
            if isinstance(result, BaseException):
                raise result
        return results.count(True)

    async def close(self) -> None:
        """Stop. What is not queued anew stays kept."""
        await self._tasks.close()

    async def _apply(self, numbers: Sequence[int]) -> Sequence[bool | BaseException]:
        async with self._one_release:
            kept = [info for info in await self._client.numbered(numbers) if info.is_kept]
            deadline = asyncio.get_running_loop().time() + LOOKUPS_S
            return await asyncio.gather(*(self._queue_anew(info, deadline) for info in kept), return_exceptions=True)

    async def _queue_anew(self, info: MessageInfo, lookup_deadline: float) -> bool:
        envelope = None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(lookup_deadline):
                envelope = await self._corrected(info)
        if envelope is None:
            return False
        async with self._small if info.size_bytes <= AT_ONCE_BYTES_MAX else self._large:
            current = await self._client.get(info.id)  # another node may have released it
            if current is None or not current.is_kept:
                return False
            try:
                content = await self._client.body(current)
            except MessageNotFound:
                return False
            envelope = replace(envelope, trace=info.id, message_id=message_id_of(content))
            queued = await self._client.accept(envelope, content, deadline_s=DEADLINE_S)
            await self._client.delete([info.id])
        log.info("kept message released to corrected addresses id=%s queued_as=%s", info.id, queued)
        return True

    async def _corrected(self, info: MessageInfo) -> Envelope | None:
        """Return the envelope for the open recipients as they resolve now, or None if that changes nothing."""
        dsn = info.dsn or DsnRequest()
        aliases = {ordinal: alias for alias, ordinals in dsn.given_addresses().items() for ordinal in ordinals}
        by_given: dict[str, list[Recipient]] = {}
        for each in info.open_recipients:
            alias = aliases.get(each.ordinal, "")
            by_given.setdefault(alias if self._is_local(alias) else each.address, []).append(each)
        done = {canonical_address(each.address) for each in info.recipients if each.state.final}
        outside = info.forwarded.sender if info.forwarded else ""
        wishes = {each.address: (dsn.notify(each.ordinal), dsn.original(each.ordinal)) for each in info.open_recipients}
        added: dict[str, tuple[str, str]] = {}
        for given, recipients in by_given.items():
            answer = await self._find(given, info.sender)
            now = {key: address for address in answer.addresses if (key := canonical_address(address)) not in done}
            outdated = [each.address for each in recipients if canonical_address(each.address) not in now]
            # A client may have named `given` itself, in ORCPT. If it leads only to itself, it is no alias of ours.
            if now and outdated and list(now) != [canonical_address(given)]:
                notify, original = wishes.get(outdated[0], NO_DSN)
                added |= dict.fromkeys(now.values(), (notify, original or original_recipient(given)))
                wishes = {address: wishes[address] for address in wishes.keys() - outdated}
                if all(map(self._is_local, outdated)):  # otherwise it had the sender that the operator wants
                    outside = outside or answer.sender
        if not added:
            return None
        wishes = dict(sorted((added | wishes).items()))
        return Envelope(
            info.sender,
            tuple(wishes),
            info.smtputf8 or not all(map(str.isascii, wishes)),
            info.body_8bitmime,
            info.client_host,
            info.helo,
            info.auth,
            replace(dsn, recipients=tuple(wishes.values())),
            forwarded(outside, tuple(wishes), self._serves),
        )

    def _is_local(self, address: str) -> bool:
        return self._serves(split(address)[1])

    async def _find(self, address: str, sender: str) -> RecipientAnswer:
        """Return what `address` leads to; no address if its recipients are to stay."""
        if not self._is_local(address) or self._rules.may_redirect(sender, address):
            return RecipientAnswer()
        found: asyncio.Future[RecipientAnswer] = asyncio.get_running_loop().create_future()
        self._recipients.find(address, sender, found.set_result)
        answer = await asyncio.shield(found)
        return RecipientAnswer() if answer.refusal else answer
