"""Machines on one wire, each a network namespace. This process is all the rest of the world.

    10.0.0.N, 203.0.113.N   machine N, private and public      10.0.0.254      store, name server and milter
    198.18.0.0/16           clients                            203.0.113.254   the mail server of other domains

It runs only in a network without any route, so no packet can leave.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from tests.rig.namespace import ADD_BRIDGE
from tests.rig.waiting import until_blocking

SERVICES: Final = "10.0.0.254"
EXCHANGER: Final = "203.0.113.254"
_CLIENTS: Final = "198.18.0.0/16"
_NOBODY: Final = "02:00:00:00:00:00"


class Machine:
    def __init__(self, number: int) -> None:
        self.name, self.private, self.public = f"mx{number}", f"10.0.0.{number}", f"203.0.113.{number}"
        self.holder = subprocess.Popen(["unshare", "--net", "sleep", "infinity"])
        until_blocking(lambda: namespace_of(self.holder.pid) != namespace_of(os.getpid()), "a machine's network")
        self.namespace = namespace_of(self.holder.pid)
        self.enter = ["nsenter", f"--net=/proc/{self.holder.pid}/ns/net"]
        """Put before a command, runs it on this machine."""
        port = f"port{number}"
        _ip([], f"link add {port} type veth peer name wire netns {self.holder.pid}", f"link set {port} master wire up")
        addresses = (f"addr add {address}/24 dev wire" for address in (self.private, self.public))
        _ip(self.enter, "link set lo up", *addresses, "link set wire up", f"route add {_CLIENTS} via {EXCHANGER}")

    def cut(self, others: Iterable[Machine]) -> None:
        """Lose all packets to these machines without a word: they go to a hardware address that nobody has."""
        _ip(self.enter, *(f"neigh replace {each.private} lladdr {_NOBODY} nud permanent dev wire" for each in others))

    def restore(self) -> None:
        _ip(self.enter, "neigh flush dev wire nud permanent")


def machines(count: int) -> list[Machine]:
    """Make the wire and the machines. They end with this process's namespaces."""
    assert not Path("/proc/net/route").read_text().splitlines()[1:], "not a network of its own"
    addresses = (f"addr add {address}/24 dev wire" for address in (SERVICES, EXCHANGER))
    _ip([], "link set lo up", ADD_BRIDGE, *addresses, "link set wire up", f"route add local {_CLIENTS} dev lo")
    return [Machine(number) for number in range(1, count + 1)]


def client_address(number: int) -> str:
    """Return an address in one of 256 networks, which the greylist tells apart."""
    return f"198.18.{number % 256}.1"


def node_at(address: str) -> str:
    return f"mx{address.rpartition('.')[2]}"


def namespace_of(pid: int) -> str:
    return str(Path(f"/proc/{pid}/ns/net").readlink())


def _ip(enter: list[str], *lines: str) -> None:
    subprocess.run([*enter, "ip", "-batch", "-"], input="\n".join(lines), text=True, check=True)
