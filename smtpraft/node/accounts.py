"""What a node knows of people and addresses, put together: who logs in, who is banned, whom mail is for."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Final

from aiohttp import web

from smtpraft.admin.people import PeopleHandlers, submission_of
from smtpraft.config import Config
from smtpraft.delivery.smtp.mailboxes import Mailboxes
from smtpraft.logins.node import NodeLogins
from smtpraft.recipients.confirmed import ConfirmedBook
from smtpraft.recipients.lookup import AddressBook
from smtpraft.smtp.workers.rpc import People
from smtpraft.spool.client import SpoolClient
from smtpraft.spool.recordclient import Records

BANNED_S: Final = 5.0  # bans end by themselves


class Accounts:
    """One for a node: make it before the node starts, `start` it after."""

    def __init__(
        self, config: Config, records: Records, client: SpoolClient, *, name_for_people: Callable[[str], str]
    ) -> None:
        """`name_for_people` returns the server name for mail programs, given that of this node.

        Raises:
            ConfigError: `auth.users` is no source of users, or a route is wrong.
        """
        self._config = config
        self.logins = NodeLogins(config, records, now_ms=client.now_ms)
        self._mailboxes = Mailboxes(
            config.delivery,
            hostname=config.smtp.hostname,
            local_domains=[*config.smtp.local_domains, config.smtp.hostname],
        )
        self.book = AddressBook(config, records=records, store=self._mailboxes, now_ms=client.now_ms)
        self._recipients = ConfirmedBook(self.book, records)
        self.people = People(self.logins.logins, self._recipients, self.logins.bans.holds)
        self._banned: frozenset[str] = frozenset()
        self._banned_until = 0.0
        self._listing: asyncio.Future[frozenset[str]] | None = None
        self.logins.bans.subscribe(self._bans_changed)
        self._handlers = PeopleHandlers(
            self.logins.users,
            self.book.aliases,
            self.book.grants,
            self.logins.bans,
            catch_up=records.catch_up,
            submission=lambda: submission_of(self._config, name_for_people(self._config.smtp.hostname)),
            elsewhere="" if config.auth.users == "cluster" else config.auth.users,
        )

    def routes(self) -> Sequence[web.RouteDef]:
        """Return what operators ask."""
        return self._handlers.routes()

    def for_workers(self) -> tuple[tuple[str, ...], bool, frozenset[str]]:
        """Return what SMTP workers must know at every moment, the last three fields of their `State`. Asked often."""
        self._refresh_bans()
        return self.logins.logins.mechanisms, self._recipients.is_needed, self._banned

    def _refresh_bans(self) -> None:
        """List the bans in a thread. Workers may learn of one a moment late: the node refuses its logins at once."""
        if self._listing is not None and self._listing.done():
            self._banned, self._listing = self._listing.result(), None
        now = monotonic()
        if self._listing is None and now >= self._banned_until:
            self._banned_until = now + BANNED_S
            self._listing = asyncio.get_running_loop().run_in_executor(
                None, lambda: frozenset(ban.network for ban in self.logins.bans.list())
            )

    def _bans_changed(self) -> None:
        self._banned_until = 0.0

    def reload(self, config: Config) -> None:
        """Follow new settings."""
        self._config = config
        self.logins.reload(config)
        self.book.reload(config)

    def start(self) -> None:
        """Begin."""
        self.logins.start()

    async def close(self) -> None:
        """Ask nobody any more."""
        self._recipients.close()
        await self.logins.close()
        await self._mailboxes.close()
