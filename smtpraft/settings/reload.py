"""Reloading the configuration: reads and checks all that a reload needs, and runs one reload at a time.

Settings marked `RELOADABLE` take effect, and changes to the others are reported as needing a restart. An invalid file
changes nothing. An open SMTP session keeps the settings that it started with.

The record of a new DKIM key is looked up. If DNS does not return it within two seconds, the node warns but uses the
key. If a key file is invalid, the node keeps its old keys.
"""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import msgspec

from smtpraft.config import SETTINGS, Config, ConfigError, configured_filters, with_service
from smtpraft.delivery.queues import load_libraries
from smtpraft.delivery.routes import Routes
from smtpraft.errors import Stopped
from smtpraft.policy.rules.table import RuleTable, table_of
from smtpraft.protocols.dkim.keys import DkimKey, read_keys
from smtpraft.protocols.dkim.record import key_fault
from smtpraft.settings import advice
from smtpraft.settings.comparison.profile import Packed, own_profile_of, profile_of
from smtpraft.settings.loading import broken_rules, read_secrets
from smtpraft.settings.machine import trust_warning
from smtpraft.settings.routing import node_routes
from smtpraft.settings.signing import public_records
from smtpraft.settings.validation import find_warnings, key_files

log = logging.getLogger("smtpraft.cli.reload")

KEY_LOOKUP_S: Final = 2.0  # a name server that is away must not delay the reload for long


@dataclass(frozen=True, slots=True)
class Change:
    """The difference between two configurations.

    `live` names the changed settings that are reloadable, and `waiting` those that need a restart. `merged` is the
    running configuration with the `live` changes applied.
    """

    live: tuple[str, ...]
    waiting: tuple[str, ...]
    merged: Config


def compare(running: Config, wanted: Config) -> Change:
    """Return how `wanted` differs from `running`."""
    before: dict[str, dict[str, object]] = msgspec.to_builtins(running)
    after: dict[str, dict[str, object]] = msgspec.to_builtins(wanted)
    changed = [
        f"{section}.{key}"
        for section, settings in after.items()
        for key, value in settings.items()
        if before[section][key] != value
    ]
    live = tuple(name for name in changed if SETTINGS[name].reloadable)
    for name in live:
        section, _, key = name.partition(".")
        before[section][key] = after[section][key]
    return Change(live, tuple(name for name in changed if name not in live), msgspec.convert(before, Config))


@dataclass(frozen=True, slots=True)
class Prepared:
    """The checked input of a reload. Applying it cannot fail."""

    change: Change
    token: bytes | None
    """None if it was not read again."""
    keys: list[DkimKey]
    routes: Routes
    moved_domains: list[str]
    """The local domains that get another mail store."""
    profile: Packed
    warnings: list[str]
    passwords: Mapping[str, bytes] | None
    """The cluster's passwords if the service's settings are those of its document, else None."""
    rules: RuleTable | None = None
    """Held so that `table_of` finds it, and the loop compiles nothing."""

    def has_filters_of(self, config: Config) -> bool:
        """True if a filter process for `config` can take these settings without a restart."""
        return configured_filters(self.change.merged.smtp) == configured_filters(config.smtp)


def prepare(
    running: Config,
    wanted: Config,
    *,
    keys: Sequence[DkimKey],
    routes: Routes,
    data_dir: Path,
    passwords: Mapping[str, bytes] | None = None,
) -> Prepared:
    """Read the files and build the tables for a reload to `wanted`. Call it on a thread.

    `keys`, `routes` and `passwords` are those in use. Under a document, only the node's own settings change.

    Raises:
        ConfigError: a file is invalid, or a new value conflicts with a setting that keeps its old one.
    """
    has_document = passwords is not None
    change = compare(running, with_service(wanted, running) if has_document else wanted)
    config = change.merged
    if (change.waiting or has_document) and (conflicts := broken_rules(config)):
        remedy = f"only a restart changes {', '.join(change.waiting)}, which the other changes need: restart the node"
        raise ConfigError(*conflicts, remedy if change.waiting else "the file conflicts with the cluster's document")
    _, token = read_secrets(config)
    new_keys, warnings = (list(keys), []) if has_document else read_keys(config.dkim.keys, known=keys)
    prepared = _with_tables(change, new_keys, passwords, keys, routes, data_dir)
    if change.live:
        warnings += new_warnings(running, config)
    known = set(keys)
    if added := [key for key in new_keys if key not in known]:
        warnings += asyncio.run(_key_warnings(added, config.delivery.nameservers))
    return replace(prepared, token=token, warnings=[*warnings, *_credential_warnings(config)])


def prepare_service(
    running: Config,
    service: Config,
    new_keys: list[DkimKey],
    passwords: Mapping[str, bytes] | None,
    *,
    keys: Sequence[DkimKey],
    routes: Routes,
    data_dir: Path,
) -> Prepared:
    """Like `prepare`, for the checked service settings of `service`. It reads no file."""
    change = Change((), (), running) if service is running else compare(running, with_service(running, service))
    return _with_tables(change, new_keys, passwords, keys, routes, data_dir)


def _with_tables(
    change: Change,
    keys: list[DkimKey],
    passwords: Mapping[str, bytes] | None,
    old_keys: Sequence[DkimKey],
    old_routes: Routes,
    data_dir: Path,
) -> Prepared:
    config = change.merged
    routes = node_routes(config, data_dir, passwords)
    load_libraries(routes)
    if config.smtp.sender_checks:
        import smtpraft.smtp.checks.senders  # noqa: F401 -- on the loop, this would take a tenth of a second
    public_records(keys)  # fills its cache, which the loop reads
    live = list(change.live)  # a password or a key may change although its setting does not
    if passwords is not None and routes.destinations != old_routes.destinations:
        live.append("delivery.routes")
    if keys != list(old_keys):
        live.append("dkim.keys")
    change = replace(change, live=tuple(dict.fromkeys(live)))
    profile = profile_of(config, routes, keys) if passwords is None else own_profile_of(config)
    moved = routes.moved_since(old_routes)
    return Prepared(change, None, keys, routes, moved, profile, [], passwords, table_of(config.smtp))


def new_warnings(running: Config, config: Config) -> list[str]:
    """Return the warnings about `config` that do not apply to `running`. Call it on a thread."""
    known = set(_warnings(running))
    warnings = [warning for warning in _warnings(config) if warning not in known]
    if not config.smtp.relay_networks and not advice.sendmail_warning(running):
        warnings += filter(None, [advice.sendmail_warning(config)])  # `advise` takes an empty list as intended
    return warnings


def _warnings(config: Config) -> list[str]:
    return [*find_warnings(config), *advice.advise(config), *filter(None, [trust_warning(config.delivery)])]


async def _key_warnings(keys: Sequence[DkimKey], nameservers: Sequence[str]) -> list[str]:
    """Return a warning for each key that DNS does not publish.

    Such a key is still used: the node's name server may be away, or see other records than receivers do.
    """
    from smtpraft.protocols.dns.resolver import Kind, Resolver

    records, dns = public_records(keys), Resolver(nameservers, logs_failures=False)
    lookups = {name: asyncio.create_task(dns.texts(name), name="DKIM record") for name in records}
    await asyncio.wait(lookups.values(), timeout=KEY_LOOKUP_S)
    warnings, unanswered = [], []
    for name, lookup in lookups.items():
        if lookup.cancel() or lookup.result().kind is Kind.FAILED:
            unanswered.append(name)
        elif fault := key_fault(lookup.result().records, records[name]):
            warnings.append(
                f"dkim.keys: mail is now signed with {name}, but {fault.text}, so receivers cannot verify it; publish "
                "the record that `smtpraft dns` prints, or go back to the old keys until it is there"
            )
    if unanswered:
        warnings.append(f"dkim.keys: DNS did not answer for {', '.join(unanswered)}; check with `smtpraft dns`")
    return warnings


def _credential_warnings(config: Config) -> Iterator[str]:
    """Yield a warning for each key that comes from systemd's `LoadCredential=`, because a reload cannot renew it."""
    if directory := os.environ.get("CREDENTIALS_DIRECTORY"):
        for path in (*key_files(config.tls), *(key.key_file for key in config.dkim.keys)):
            if Path(path).is_relative_to(directory):
                yield f"{path} is a copy that systemd made at the start; name the key's own file, so that it reloads"


class Reloads[Result]:
    """Runs reloads one after the other. All requests that arrive during one are served by a single next one."""

    def __init__(self) -> None:
        self._wanted = asyncio.Event()
        self._waiting: list[asyncio.Future[Result]] = []

    @property
    def is_wanted(self) -> bool:
        """True if another reload will follow."""
        return self._wanted.is_set()

    def request(self) -> None:
        """Request a reload that starts after this call."""
        self._wanted.set()

    async def wait_result(self) -> Result:
        """Request a reload, and return its result. Cancelling the call does not cancel the reload.

        Raises:
            Stopped: `serve` was cancelled first.
        """
        result: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        self._waiting.append(result)
        self.request()
        return await result

    async def serve(self, reload: Callable[[], Awaitable[Result]]) -> None:
        """Call `reload` whenever one is requested, until cancelled."""
        try:
            while True:
                await self._wanted.wait()
                self._wanted.clear()
                count = len(self._waiting)
                log.debug("reloading waiting_requests=%d", count)
                result = await reload()
                for waiter in self._waiting[:count]:
                    if not waiter.done():
                        waiter.set_result(result)
                del self._waiting[:count]
        finally:
            for waiter in self._waiting:
                if not waiter.done():
                    waiter.set_exception(Stopped("the node is stopping"))
