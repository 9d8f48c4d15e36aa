"""The steps of the changelog's "What you must do" that concern one node's cluster, for `config check`.

They are named while the node runs an earlier release, is stopped with the data of one, or holds the level. A state that
is a fault in every release has its warning in `settings/advice.py` instead.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator
from typing import Final

from smtpraft._version import __version__
from smtpraft.cli.checks.level import ReachedLevel, reached_level
from smtpraft.cli.settings.effective import client_for
from smtpraft.client.exits import CommandError
from smtpraft.cluster.base.level import LEVEL, PREVIOUS
from smtpraft.control import old_cluster
from smtpraft.delivery.internet.reserved import is_reserved
from smtpraft.delivery.routes import RouteKind, Routes
from smtpraft.node import hold_level
from smtpraft.settings.document.files import was_adopted
from smtpraft.settings.loading import Loaded
from smtpraft.settings.routing import is_trial

_CHANGELOG: Final = "`smtpraft help manual changelog` explains these steps of the upgrade"


def upgrade_steps(loaded: Loaded) -> list[str]:
    """Return one line for each step, or none if no upgrade is under way. `loaded` has the settings in effect."""
    reached = reached_level(loaded)
    is_earlier = reached.version != __version__ if reached.version else 0 < reached.level < LEVEL
    if not is_earlier and not os.path.lexists(hold_level.path_in(loaded.config.node.data_dir)):
        return []
    steps = [*_steps_for_level(reached), *steps_for_settings(loaded), *_steps_for_people(loaded)]
    return [*(f"upgrade: {step}" for step in steps), _CHANGELOG] if steps else []


def steps_for_settings(loaded: Loaded) -> Iterator[str]:
    """Yield the steps that follow from the settings alone."""
    smtp, delivery = loaded.config.smtp, loaded.config.delivery
    routes = Routes(delivery.routes, local_domains=[*smtp.local_domains, smtp.hostname], secrets={})
    programs = [each for each in routes.servers if each.transport is RouteKind.HTTP]
    has_store = routes.smtp_stores or any(each.transport is RouteKind.LMTP for each in routes.servers)
    if (has_store or programs) and loaded.sources["delivery.mailbox_copies_s"] == "default":
        yield (
            "each node keeps the mail that it delivers to your mail store for three days, and from level 9 on also "
            "a program's mail; to keep none, set delivery.mailbox_copies_s to 0 before you restart the node"
        )
    for program in programs:
        yield (
            f"the program {program} must answer 204, or 200 with the type text/plain or application/json. After any "
            "other answer, also a bare 200 or a 406, the message waits and is posted again"
        )
    if not delivery.routes and not is_trial(loaded.config, has_document=was_adopted(loaded.config.node.data_dir)):
        mailboxes = os.path.join(os.path.abspath(loaded.config.node.data_dir), "mail", "{domain}", "{local_part}")
        yield f"mail without a route waits; to go on using the Maildirs, add a route from * to maildir://{mailboxes}"
    if loaded.config.has_certificate and loaded.sources["smtp.hide_client_address"] == "default":
        yield (
            "the `Received:` line of users' mail leaves out their IP address and EHLO name; if a program reads them "
            "there, set smtp.hide_client_address to false"
        )
    if routes.smtp_stores:
        yield (
            "your smtp:// mail store must refuse unknown addresses with 550 5.1.1; after a reply such as 554 5.7.1, "
            "mail waits"
        )
    if routes.smtp_stores and smtp.recipients == "auto":
        yield "the nodes accept unknown addresses for your smtp:// mail store; set smtp.recipients to known"
    if any(rule.copy_to for rule in smtp.rules):
        yield "check that each address in a rule's copy_to takes mail; refused copies wait until they expire"
    if routes.has_mx and delivery.connections_per_route == 8:  # it was the default, and had no effect on `mx:`
        yield "delivery.connections_per_route = 8 gives the whole cluster 8 connections to a provider; remove it for 20"
    if routes.has_mx and not delivery.private_destinations:
        for address in filter(is_reserved, delivery.source_address):
            yield f"delivery.source_address {address} is private; remove it, unless you have chosen it for NAT"


def _steps_for_people(loaded: Loaded) -> Iterator[str]:
    from smtpraft.cli.checks.send_rights import lost_rights  # it loads the spool, and only an upgrade needs it

    try:
        lost = lost_rights(client_for(loaded), loaded.config)
    except CommandError as error:
        yield (
            "a forward gives no right to send as a person's address. To see who loses that right, run this as root "
            f"while the node runs ({error.lines[0]})"
        )
        return
    for user, address in lost:
        grant = shlex.join(["smtpraft", "user", "grant", user, address])
        yield f"{user} loses the right to send as {address}; to keep it, run `{grant}`"


def _steps_for_level(reached: ReachedLevel) -> Iterator[str]:
    if reached.has_peers and reached.level < PREVIOUS:
        yield f"{old_cluster.too_low(reached.level)}. {old_cluster.STOP_ALL}"
