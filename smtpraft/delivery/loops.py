"""Finds the recipients whose mail must not leave, because its answer would come back and leave again. No I/O.

- A route with `send_as` takes the null sender away, and with it what stops a bounce of a bounce (RFC 5321 §6.1). So
  mail from <> to that address does not leave by it, nor to the targets of an alias of that name. Our notifications
  to our own people and to the postmaster do leave: what answers them is such mail.
- Mail with `Auto-Submitted:` is not forwarded to its own sender. If it has come for the `send_as` address, it goes to
  no other target of that alias either: the reply of each would reach the others. What a program of ours writes, such
  as cron, is forwarded unless it is a reply.

These recipients fail with 5.4.6. A notification could restart the loop, so own mail is kept, and other mail counted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from smtpraft.delivery.attempt import Answer, failed
from smtpraft.delivery.content.marks import HeaderMarks
from smtpraft.delivery.routes import Routes
from smtpraft.protocols.mail.mailbox import is_same_mailbox
from smtpraft.spool.types import LOOP_STATUS, DsnRequest, MessageInfo

STEP: Final = "loop check"


def looping(info: MessageInfo, content: Sequence[bytes], send_as: str, *, is_own: bool) -> dict[int, Answer]:
    """Return the failure of each recipient that must not leave by a route with this `send_as`, or "", by ordinal."""
    if info.is_bounce and (is_own or info.is_double_bounce):
        return {}
    addresses = [each.address for each in info.recipients]
    returning = returned_mail(info.sender, addresses, info.dsn, send_as) if send_as else {}
    marks = HeaderMarks(content)
    if not marks.is_auto_submitted or (is_own and not (marks.is_automatic_reply or marks.is_passed_on)):
        return returning
    forwarded = set(info.forwarded.recipients if info.forwarded else ())
    answered: set[int] = set()  # they get the replies to what leaves by this route
    if send_as and is_own and marks.is_passed_on:
        forwarded = set(range(len(addresses)))
        answered = set(forwarded) if marks.is_to(send_as) else set()
    for alias, ordinals in info.dsn.given_addresses().items() if send_as and info.dsn else ():
        targets = [ordinal for ordinal in ordinals if not is_same_mailbox(alias, addresses[ordinal])]
        forwarded.update(targets)
        answered.update(targets if is_same_mailbox(send_as, alias) else ())
    senders = {ordinal for ordinal in forwarded if _is_sender(addresses[ordinal], info.sender, marks)}
    answer = failed(LOOP_STATUS, "mail with Auto-Submitted: is not forwarded to its own sender", STEP)
    return dict.fromkeys(senders | answered if senders & answered else senders, answer) | returning


def _is_sender(address: str, sender: str, marks: HeaderMarks) -> bool:
    return is_same_mailbox(address, sender) or is_same_mailbox(sender, address) or marks.is_from(address)


def returned_mail(sender: str, recipients: Iterable[str], dsn: DsnRequest | None, send_as: str) -> dict[int, Answer]:
    """Return the part of `looping` that the envelope decides: mail from <> for the address `send_as`."""
    if sender:
        return {}
    ordinals = [ordinal for ordinal, each in enumerate(recipients) if is_same_mailbox(send_as, each)]
    for given, targets in (dsn.given_addresses() if dsn is not None else {}).items():
        ordinals += targets if is_same_mailbox(send_as, given) else ()
    text = f"mail from <> to {send_as} could loop, because that is the route's send_as address"
    return dict.fromkeys(ordinals, failed(LOOP_STATUS, text, STEP))


def is_loop(answer: Answer) -> bool:
    """True for a failure that `looping` has returned."""
    return answer.command == STEP


def alias_warnings(routes: Routes, reached: Callable[[str], Sequence[str]]) -> Iterator[str]:
    """Yield a warning for each `send_as` address whose alias leads out by such a route. `reached` expands an alias."""
    for address in dict.fromkeys(each.send_as for each in routes.destinations if each.send_as):
        for target in reached(address):
            if (destination := routes.find(target, "")) is not None and destination.send_as == address:
                yield (
                    f"{address} is a route's send_as address, and an alias for {target}, whose mail leaves by that "
                    "route. The provider's bounces could loop, and are dropped. Let the alias lead to a local "
                    "mailbox, or give that domain another route, or have the provider send its bounces elsewhere"
                )
                break
