"""The runbook "Replace a node" under load, on booted machines with the Debian package."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.manual import to_type

from .machine import Machine
from .rack import DOMAIN, rack, set_options
from .steady_mail import SteadyMail

pytestmark = [pytest.mark.ops, pytest.mark.nodes, pytest.mark.timeout(1200)]


def test_each_node_in_turn_is_wiped_and_replaced_under_load(tmp_path: Path, image: Machine) -> None:
    """From `init`, with the default thresholds. The new node takes and delivers mail without a restart."""
    with rack(tmp_path, image) as made:
        for number in (1, 2, 3):  # under this load, the journal may drop the lines that are counted below
            made[number].write("/etc/systemd/journald.conf.d/all.conf", "[Journal]\nRateLimitBurst=0\n")
            made.type(number, "systemctl restart systemd-journald")
        mail = SteadyMail(tmp_path, made.stack)
        made.init_and_join(f"{DOMAIN} {set_options({})}")
        mail.wait_more("acknowledged", 20_000)
        for number in (1, 2, 3):
            unit = f"smtpraft@node-{number}"
            made.lose_disk(number)
            made.type(number, f"systemctl start {unit}")  # as after a reboot: it waits
            for block in to_type("operations.md", "Replace a node"):
                made.type_block(re.sub(r"(node-|10\.0\.0\.)2\b", rf"\g<1>{number}", block), 3 if number == 1 else 1)
            mail.wait_more("acknowledged", 200, f"10.0.0.{number}")
            mail.wait_more("delivered", 200, f"10.0.0.{number}")
            journal = f"journalctl -o cat _SYSTEMD_INVOCATION_ID={made[number].shown(unit, 'InvocationID')}"
            log = made.type(number, f"journalctl --sync; {journal} | grep -wE 'installed a snapshot|serving|Traceback'")
            assert len(log.splitlines()) == 2, log  # one start, and one snapshot
            assert made[number].shown(unit, "NRestarts") == "0"
        mail.finish()
