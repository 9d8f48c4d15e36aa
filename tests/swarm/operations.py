"""What an operator does meanwhile, by the commands of the manual.

A command may fail during a fault. It is then typed again, and has to succeed in the end.
"""

from __future__ import annotations

import itertools
import re
import shutil
import signal
import time
from collections.abc import Callable, Sequence

from .addresses import ALIASES, FAR, HOME, PASSWORD
from .cluster import LIMIT_S, Cluster, Node
from .faults import Faults
from .mail import Mail
from .plan import Step


class Operator:
    def __init__(self, cluster: Cluster, mail: Mail, faults: Faults) -> None:
        self._cluster = cluster
        self._mail = mail
        self._faults = faults
        self._numbers = itertools.count()

    def prepare(self) -> None:
        """Make the first user and the aliases."""
        self._add_user(f"box-ann@{HOME}")
        for name, targets in ALIASES.items():
            self._add_alias(name, targets)

    def perform(self, step: Step) -> str:
        """Return what the procedure was applied to."""
        procedure: Callable[[Node], str] = getattr(self, f"_{step.action.replace(' ', '_')}")
        return procedure(self._cluster.nodes[step.pick % len(self._cluster.nodes)])

    def _accounts(self, node: Node) -> str:
        number = next(self._numbers)
        self._add_user(user := f"box-user-{number}@{HOME}")
        self._add_alias(f"list-{number}@{HOME}", (f"box-list-{number}@{HOME}", f"box-list-{number}@{FAR}"))
        return user

    def _reload(self, node: Node) -> str:
        line = f"max_connections = {1001 + next(self._numbers)}"
        edited = node.config.with_suffix(".new")
        edited.write_text(re.sub(r"(?m)^max_connections = .*", line, node.config.read_text()))
        edited.replace(node.config)
        self._type("reload", at=node)
        return node.name

    def _queue(self, node: Node) -> str:
        self._type("queue", "list")
        self._type("queue", "hold", "ALL")
        self._type("queue", "release", "ALL")
        self._type("queue", "flush")
        return "list, hold, release, flush"

    def _search(self, node: Node) -> str:
        self._type("trace", HOME, at=node, is_done=lambda status, output: status in (0, 67))  # 67: nothing is found
        return node.name

    def _page(self, node: Node) -> str:
        """Ask what the status page asks. The check of DNS starts a child process."""
        for path in ("/v1/overview", "/v1/troubles", "/v1/charts", "/v1/domains?check=1", "/metrics"):
            began_s = time.monotonic()
            while not node.get(path):
                assert _has_time(began_s, node), f"{node.name} does not answer {path}"
                time.sleep(0.5)
        return node.name

    def _backup(self, node: Node) -> str:
        file = self._cluster.directory / "backup.snap"
        self._type("snapshot", "save", str(file))
        self._type("snapshot", "status", str(file))
        file.unlink()
        return file.name

    def _hand_over(self, node: Node) -> str:
        self._type("leader", "transfer")
        return "the best follower"

    def _rolling_restart(self, node: Node) -> str:
        """The runbook "Upgrade"."""
        for each in self._cluster.nodes:
            with self._faults.processes, each.outage("stopped"):
                each.end(signal.SIGTERM)
                each.start()
                each.wait_alive()
                self._type("check", "quorum")
        return "all nodes"

    def _replace(self, node: Node) -> str:
        """The runbook "Replace a node", after the node has died with its disk."""
        with self._faults.processes, self._faults.links:
            self._type("check", "quorum")
            with node.outage("killed"):
                node.end(signal.SIGKILL)
                shutil.rmtree(node.data)
                node.start()
                self._type("member", "replace", node.name)
                is_voter = re.compile(rf"{node.name}\b.*voter").search
                self._type("member", "list", is_done=lambda status, output: bool(is_voter(output)))
                self._type("check", "quorum")
            # At once: the next restart would repair a node that takes no mail.
            self._mail.wait_taken(node.machine, f"the replaced {node.name}", LIMIT_S)
        return node.name

    def _add_user(self, name: str) -> None:
        words = ("user", "add", name, "--password-file", "-")
        self._type(*words, stdin=PASSWORD, is_done=lambda status, output: status == 0 or "exists" in output)
        self._mail.users.append(name)

    def _add_alias(self, name: str, targets: Sequence[str]) -> None:
        self._type("alias", "add", name, *targets)
        self._mail.aliases[name] = tuple(targets)

    def _type(
        self,
        *words: str,
        at: Node | None = None,
        stdin: str = "",
        is_done: Callable[[int, str], bool] = lambda status, output: status == 0,
    ) -> None:
        began_s = time.monotonic()
        while True:
            done = self._cluster.command(*words, at=at, stdin=stdin)
            output = done.stdout + done.stderr
            if is_done(done.returncode, output):
                return
            failure = f"`smtpraft {' '.join(words)}` ends with {done.returncode}: {output[-500:]}"
            assert done.returncode != 64, failure  # a wrong command stays wrong
            assert _has_time(began_s, at), failure
            time.sleep(0.5)


def _has_time(began_s: float, node: Node | None) -> bool:
    """True if a request may be repeated. The limit of one for a certain node begins anew when that has restarted."""
    return time.monotonic() < max(began_s, node.up_since_s() if node else 0.0) + LIMIT_S
