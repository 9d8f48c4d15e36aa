"""Connects the greylist and the recipient limits (`shared`) to a node, and counts their refusals.

The tables are created when a setting first needs them, and then stay: open sessions keep their settings.
"""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING

from smtpraft.cluster.node import Node
from smtpraft.config import SmtpSettings
from smtpraft.policy.limits.interface import OVER_LIMIT, has_rule_limits
from smtpraft.runtime.counters import labelled

if TYPE_CHECKING:
    from smtpraft.policy.limits.shared import SharedLimits


@dataclass(slots=True)
class LimitCounts:
    """The counts since this node started."""

    deferred: dict[str, int] = labelled(  # noqa: RUF009 -- it returns `dataclasses.field`
        "smtp_recipients_deferred",
        "Recipients deferred by `greylist`, `user_limit` or `client_limit`.",
        "filter",
        keys=("greylist", "user_limit", "client_limit"),
    )


class NodeLimits:
    """The `Limits` of a node's sessions and workers."""

    def __init__(
        self, node: Node, now_ms: Callable[[], int], on_failure: Callable[[BaseException], None], *, run: int
    ) -> None:
        """`now_ms` returns cluster time. `run` is a random u32 that names this process."""
        self._run = run
        self._node = node
        self._now_ms = now_ms
        self._on_failure = on_failure
        self._is_sharing = False
        self._cleanup = contextlib.AsyncExitStack()
        self.counts = LimitCounts()

    def configure(self, settings: SmtpSettings) -> None:
        """Start sharing the tables with the other members, if `settings` need them. The node must have started."""
        is_needed = settings.greylist_s or settings.user_recipients_per_hour or settings.client_recipients_per_hour
        if self._is_sharing or not (is_needed or has_rule_limits(settings)):
            return
        from smtpraft.policy.limits.exchange import LIMITS

        self._is_sharing = True
        self._node.serve(LIMITS, self._shared.receive)
        self._cleanup.push_async_callback(self._shared.close)
        self._follow_members()
        self._cleanup.enter_context(self._node.watching(self._follow_members))

    @property
    def in_use(self) -> SharedLimits | None:
        """The tables, if a setting has needed them."""
        return self._shared if self._is_sharing else None

    async def close(self) -> None:
        """Stop sharing the tables."""
        await self._cleanup.aclose()

    def may_pass(self, network: str, sender: str, recipient: str, delay_s: float, done: Callable[[bool], None]) -> None:
        """See `Limits.may_pass`."""

        def counted(may_pass: bool) -> None:
            self.counts.deferred["greylist"] += not may_pass
            done(may_pass)

        self._shared.may_pass(network, sender, recipient, delay_s, counted)

    def take_recipient(
        self, is_login: bool, name: str, limit: int, done: Callable[[int], None], is_daily: bool = False
    ) -> None:
        """See `Limits.take_recipient`."""

        def counted(period: int) -> None:
            self.counts.deferred["user_limit" if is_login else "client_limit"] += period == OVER_LIMIT
            done(period)

        self._shared.take_recipient(is_login, name, limit, counted, is_daily)

    def give_back(self, is_login: bool, name: str, period: int, count: int, is_daily: bool = False) -> None:
        """See `Limits.give_back`."""
        self._shared.give_back(is_login, name, period, count, is_daily)

    @cached_property
    def _shared(self) -> SharedLimits:
        from smtpraft.policy.limits.shared import SharedLimits

        options = self._node.options
        return SharedLimits(
            self._node.id,
            run=self._run,
            secret=options.secret or options.cluster_id,
            now_ms=self._now_ms,
            members=self._node,
            on_failure=self._on_failure,
        )

    def _follow_members(self) -> None:
        self._shared.set_members(self._node.member_ids)
