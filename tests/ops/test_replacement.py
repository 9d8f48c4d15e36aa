"""The runbook "Replace a node" under load, on booted machines with the Debian package."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.manual import ROOT, to_type
from tests.rig.waiting import until_blocking

from .machine import SCRIPT_S, Machine
from .rack import DOMAIN, rack, set_options

pytestmark = [pytest.mark.ops, pytest.mark.nodes, pytest.mark.timeout(1200)]


def test_each_node_in_turn_is_wiped_and_replaced_under_load(tmp_path: Path, image: Machine) -> None:
    """From `init`, with the default thresholds. The new node takes and delivers mail without a restart."""

    def lines(name: str) -> list[list[str]]:
        path = tmp_path / name
        return [line.split() for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def wait_more(name: str, count: int, node: str = "") -> None:
        """Wait for `count` further lines, a hundred at a time, so that only a standstill is a failure."""

        def counted() -> int:
            return sum(node in ("", address) for address, _ in lines(name))

        before = counted()
        for wanted in range(before + 100, before + count + 1, 100):
            until_blocking(lambda wanted=wanted: counted() >= wanted, f"{wanted} messages are {name} {node}")

    with rack(tmp_path, image) as made:
        for number in (1, 2, 3):  # under this load, the journal may drop the lines that are counted below
            made[number].write("/etc/systemd/journald.conf.d/all.conf", "[Journal]\nRateLimitBurst=0\n")
            made.type(number, "systemctl restart systemd-journald")
        load = [sys.executable, "-m", "tests.ops.steady_mail", str(tmp_path), "10.0.0.1", "10.0.0.2", "10.0.0.3"]
        clients = subprocess.Popen(["setpriv", "--pdeathsig", "KILL", *load], cwd=ROOT)
        made.stack.callback(made.stack.enter_context(clients).kill)
        made.init_and_join(f"{DOMAIN} {set_options({})}")
        wait_more("acknowledged", 20_000)
        for number in (1, 2, 3):
            unit = f"smtpraft@node-{number}"
            made.lose_disk(number)
            made.type(number, f"systemctl start {unit}")  # as after a reboot: it waits
            for block in to_type("operations.md", "Replace a node"):
                made.type_block(re.sub(r"(node-|10\.0\.0\.)2\b", rf"\g<1>{number}", block), 3 if number == 1 else 1)
            wait_more("acknowledged", 200, f"10.0.0.{number}")
            wait_more("delivered", 200, f"10.0.0.{number}")
            journal = f"journalctl -o cat _SYSTEMD_INVOCATION_ID={made[number].shown(unit, 'InvocationID')}"
            log = made.type(number, f"journalctl --sync; {journal} | grep -wE 'installed a snapshot|serving|Traceback'")
            assert len(log.splitlines()) == 2, log  # one start, and one snapshot
            assert made[number].shown(unit, "NRestarts") == "0"
        (tmp_path / "stop").touch()
        until_blocking((tmp_path / "stopped").exists, "the clients have stopped", SCRIPT_S)

        def lost() -> set[str]:
            return {number for _, number in lines("acknowledged")} - {number for _, number in lines("delivered")}

        while count := len(lost()):
            until_blocking(lambda count=count: len(lost()) < count, f"{count} messages are not delivered")
