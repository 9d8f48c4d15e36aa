"""Tries the filters: each is loaded, and then gets a transaction from this machine.

A milter also gets a short message. A handler gets none, because its `handle_DATA` may deliver it.
"""

import asyncio
import contextlib
import secrets
import sys
import threading
from collections.abc import Awaitable, Callable
from email.utils import formatdate
from typing import Final

from smtpraft.admin.troubles.findings import CheckFinding, critical, ok, warning
from smtpraft.config import Config, FilterKind, named_filters
from smtpraft.policy.filters.catalog import ConfiguredFilter, catalog_of
from smtpraft.policy.filters.interface import ClientFacts, Decision, FilteredMail, FilterFailed, FilterSession, Ruling
from smtpraft.policy.filters.probe import probe_filters
from smtpraft.setup.checks.envelopes import own_sender

TRIAL_S: Final = 20.0
_REMEDY: Final = "start or mend that filter, or remove it from the setting"
_MESSAGE: Final = (
    "From: <{address}>\r\nTo: <{address}>\r\nSubject: A test of the mail filters\r\nDate: {date}\r\n"
    "Message-ID: <{id}.{address}>\r\n\r\nThis message of `smtpraft check setup` is not delivered.\r\n"
)


def filter_findings(config: Config) -> list[CheckFinding]:
    """Check all filters. This call blocks, and runs the handlers' code."""
    filters = named_filters(config.smtp)
    if not filters:
        return []
    problems, warnings = probe_filters(config)
    found = [critical(f"{text}; {_REMEDY}") for text in problems]
    if not problems:
        with contextlib.redirect_stdout(sys.stderr):  # a handler's output must not mix with the command's
            found += _try_in_thread(config)
    return [*found, *map(warning, warnings)] or [ok(f"working: {', '.join(entry.use for entry in filters)}")]


def _try_in_thread(config: Config) -> list[CheckFinding]:
    """A hook that blocks cannot be cancelled. A daemon thread does not delay the exit."""
    limit_s = min(TRIAL_S, config.smtp.filter_timeout_s)
    results: list[list[CheckFinding]] = []
    trial = threading.Thread(target=lambda: results.append(asyncio.run(_try_all(config))), name="filters", daemon=True)
    trial.start()
    trial.join(limit_s + 1)
    if results:
        return results[0]
    return [critical(f"smtp.handlers: a hook blocks a test transaction for over {limit_s:g} s; {_REMEDY}")]


async def _try_all(config: Config) -> list[CheckFinding]:
    catalog = catalog_of(config.smtp, config.delivery.nameservers)
    tried = [_try(config, each) for each in catalog if each.kind in (FilterKind.MILTER, FilterKind.HANDLER)]
    return list(filter(None, await asyncio.gather(*tried)))


async def _try(config: Config, each: ConfiguredFilter) -> CheckFinding | None:
    place, is_milter = f"smtp.{each.kind.value}: {each.entry.use!r}", each.kind is FilterKind.MILTER
    hostname, limit_s = config.smtp.hostname, min(TRIAL_S, config.smtp.filter_timeout_s)
    client = ClientFacts("127.0.0.1", helo=hostname, is_stranger=False, hostname=hostname, server_address="127.0.0.1")
    try:
        async with asyncio.timeout(limit_s):
            with contextlib.closing(each.instance().open(client, lambda: None)) as session:
                step, decision = await _transact(session, own_sender(config), with_message=is_milter)
    except TimeoutError:
        return critical(f"{place}: it did not finish a test transaction within {limit_s:g} s; {_REMEDY}")
    except FilterFailed as error:
        return critical(f"{place}: it fails in a test transaction: {error}; {_REMEDY}")
    except (Exception, SystemExit) as error:
        return critical(f"{place}: it raised {type(error).__name__} in a test transaction: {error}; {_REMEDY}")
    if decision.ruling is Ruling.PASS:
        return None
    if decision.text.startswith("5") and (step == "RCPT" or not is_milter):
        return None  # it knows its senders and recipients, and ours are made up
    said = decision.text if decision.ruling is Ruling.REFUSE else decision.ruling.value
    return warning(
        f"{place}: it answers a harmless test from this machine with {said!r} at {step}; unless its rules intend "
        "that, all mail gets this answer: see its log"
    )


async def _transact(session: FilterSession, address: str, *, with_message: bool) -> tuple[str, Decision]:
    """Offer mail from and to `address`. Return the last step that was taken, and its decision."""
    mail = FilteredMail(secrets.token_hex(6).upper(), address)

    async def message() -> Decision:
        mail.recipients.append(address)
        mail.content = _MESSAGE.format(address=address, date=formatdate(), id=mail.id).encode()
        return await session.message(mail)

    steps: dict[str, Callable[[], Awaitable[Decision]]] = {
        "the connection": session.connect,
        "EHLO": session.hello,
        "MAIL": lambda: session.mail(mail),
        "RCPT": lambda: session.rcpt(mail, address, []),
    }
    for name, step in steps.items():
        if (decision := await step()).ruling is not Ruling.PASS:
            return name, decision
    return ("the message", await message()) if with_message else (name, decision)
