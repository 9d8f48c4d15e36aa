"""The nodes that `smtpraft setup` wrote, as a service manager and an operator's shell see them."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from tests.manual import ROOT
from tests.rig.certificates import Shop
from tests.rig.waiting import until_blocking

from . import network
from .addresses import BLOCKLIST, HOME
from .descriptors import by_kind, targets_of
from .far_side import LMTP_PORT, MILTER_PORT
from .ledger import Ledger, Outage, Usage
from .plan import Plan

LIMIT_S: Final = 90.0  # only ends a run that would hang
_PROGRAM: Final = str(Path(sys.executable).with_name("smtpraft"))
_ENVIRONMENT: Final = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}
_CRASH: Final = re.compile(
    r"Traceback \(most recent call last\)|Fatal Python error|Exception ignored|Task was destroyed"
    r"|was never (awaited|retrieved)|please report it"
)


class Node:
    def __init__(self, machine: network.Machine, directory: Path, ledger: Ledger) -> None:
        self.machine, self.name = machine, machine.name
        self.endpoint = f"{machine.private}:8025"
        self.config = directory / "setup" / self.name / f"{self.name}.toml"
        self.token_file = self.config.with_name("admin-token")
        self.data = directory / "data" / self.name
        self.log = directory / f"{self.name}.log"
        self._ledger = ledger
        self._process: subprocess.Popen[bytes] | None = None
        self._managing = threading.RLock()
        self.has_lost_worker = False
        """A fault has killed a worker since the node's start."""
        text = self.config.read_text().replace("/etc/smtpraft", str(self.config.parent))
        self.config.write_text(text.replace("/var/lib/smtpraft", str(self.data.parent)))

    def start(self) -> None:
        command = [*self.machine.enter, _PROGRAM, "serve", "--config", str(self.config)]
        with self._managing, self.log.open("ab") as log:
            self.has_lost_worker = False
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=_ENVIRONMENT, start_new_session=True
            )
            threading.Thread(target=self._supervise, args=(self._process,), daemon=True).start()

    def end(self, how: signal.Signals) -> None:
        """Signal the main process alone, and wait for it. Its children have to end by themselves."""
        if how == signal.SIGTERM:
            self.wait_alive()
        with self._managing:
            process, self._process = self._process, None
        assert process is not None
        process.send_signal(how)
        status = process.wait(LIMIT_S)
        if status != (0 if how == signal.SIGTERM else -how) and not self._is_spoiled_start(status):
            self._ledger.failures.append(f"{self.name} ended with status {status} at {how.name}")

    def wait_alive(self) -> None:
        until_blocking(lambda: self.get("/livez") or time.sleep(0.3), f"{self.name} answers", LIMIT_S)

    def up_since_s(self) -> float:
        """Return when its last restart was over; infinity during one."""
        own = [each for each in self._ledger.outages if each.node == self.name]
        return max((each.ended_s for each in own if each.kind in ("killed", "stopped")), default=0.0)

    def _supervise(self, process: subprocess.Popen[bytes]) -> None:
        """Start the node again if it ends by itself, as its unit does."""
        status = process.wait()
        with self._managing:
            if process is not self._process:
                return
            if not self._is_spoiled_start(status):
                self._ledger.failures.append(f"{self.name} ended by itself with status {status}")
            time.sleep(1)
            self.start()
        with self.outage("stopped"), contextlib.suppress(AssertionError):  # `not_healed` reports a node that stays away
            self.wait_alive()

    def _is_spoiled_start(self, status: int) -> bool:
        """True if the node gave up its start because a fault killed a worker before all were listening."""
        is_possible = self.has_lost_worker and status == os.EX_UNAVAILABLE
        return is_possible and self.log.read_bytes().endswith(b"ended at its start: signal 9\n")

    def processes(self) -> list[int]:
        """Return all that run on the machine, orphans too."""
        found = []
        for pid in (int(each.name) for each in Path("/proc").iterdir() if each.name.isdigit()):
            with contextlib.suppress(OSError):
                if pid != self.machine.holder.pid and network.namespace_of(pid) == self.machine.namespace:
                    found.append(pid)
        return found

    def kinds(self) -> dict[int, str]:
        """Return what each process is: "node", "fork server", "sandbox", or the module that it runs."""
        main = self._process
        found = {}
        for pid in self.processes() if main else ():
            with contextlib.suppress(OSError):
                words = Path(f"/proc/{pid}/cmdline").read_text()
                parent = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
                if main and pid == main.pid:
                    found[pid] = "node"
                elif "\0serve\0" in words or ".sandbox\0" in words:
                    found[pid] = "fork server" if main and parent == main.pid else "sandbox"
                elif module := re.search(r"\0-m\0smtpraft\.([\w.]+)", words):
                    found[pid] = module[1]
        return found

    def usage(self) -> Usage:
        memory, targets, threads = {}, list[str](), 0
        for pid in self.processes():
            with contextlib.suppress(OSError):
                _, resident, shared, *_ = map(int, Path(f"/proc/{pid}/statm").read_text().split())
                memory[pid] = (resident - shared) * os.sysconf("SC_PAGESIZE")
                targets += targets_of(pid)
                threads += len(list(Path(f"/proc/{pid}/task").iterdir()))
        return Usage(self.name, self._ledger.acknowledged_count, memory, by_kind(targets), threads, self.kinds())

    def get(self, path: str, timeout_s: float = 10) -> Any:
        """Return the API's answer, or None if there is no good one."""
        headers = {"Authorization": f"Bearer {self.token_file.read_text().strip()}"}
        request = urllib.request.Request(f"http://{self.endpoint}{path}", headers=headers)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with contextlib.suppress(OSError, http.client.HTTPException), opener.open(request, timeout=timeout_s) as answer:
            text = answer.read().decode()
            return json.loads(text) if text.startswith("{") else text
        return None

    def read_log(self) -> None:
        """Enter tracebacks and announced repeats in the ledger."""
        with self.log.open(errors="replace") as log:
            for number, line in enumerate(log, 1):
                if _CRASH.search(line):
                    self._ledger.tracebacks.append(f"{self.log}:{number}: {line[:200].strip()}")
                if found := re.search(r" id=(\w+): .*may arrive twice", line):
                    self._ledger.announced_repeats.append((self.name, found[1]))

    @contextlib.contextmanager
    def outage(self, kind: str) -> Iterator[Outage]:
        outage = Outage(kind, self.name, time.monotonic())
        self._ledger.outages.append(outage)
        try:
            yield outage
        finally:
            outage.ended_s = time.monotonic()


class Cluster:
    def __init__(self, plan: Plan, directory: Path, ledger: Ledger) -> None:
        self.directory = directory
        self.authority = Shop(directory)
        self._ledger = ledger
        machines = network.machines(plan.node_count)
        words = ["setup", str(directory / "setup"), f"--domain={HOME}"]
        words += [f"--mailboxes=lmtp://{network.SERVICES}:{LMTP_PORT}"]
        words += [f"--node={each.name}={each.public},{each.private}" for each in machines]
        words += [f"--set={name}={value}" for name, value in self._settings(plan, machines).items()]
        subprocess.run([_PROGRAM, *words], env=_ENVIRONMENT, stdout=subprocess.DEVNULL, check=True)
        self.nodes = [Node(each, directory, ledger) for each in machines]

    def command(self, *words: str, at: Node | None = None, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Type `smtpraft WORDS`, with the environment of the runbooks."""
        endpoints = ",".join(node.endpoint for node in ([at] if at else self.nodes))
        own = {"SMTPRAFT_ENDPOINTS": endpoints, "SMTPRAFT_TOKEN_FILE": str(self.nodes[0].token_file)}
        done = subprocess.run(
            [_PROGRAM, *words],
            env=_ENVIRONMENT | own,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=LIMIT_S,
            check=False,
        )
        if _CRASH.search(done.stderr):
            self._ledger.tracebacks.append(f"smtpraft {' '.join(words)}: {done.stderr}")
        return done

    def leader(self) -> Node | None:
        return next((x for x in self.nodes if (x.get("/v1/status", 1) or {}).get("role") == "leader"), None)

    def signing_record(self) -> str:
        """Return the DKIM record that `setup` asks to publish."""
        record = (self.directory / "setup/dns.zone").read_text().partition("._domainkey")[2].partition(")")[0]
        return "".join(re.findall(r'"([^"]*)"', record))

    def _settings(self, plan: Plan, machines: list[network.Machine]) -> dict[str, object]:
        certificate = self.authority.files(f"*.{HOME}", *(each.public for each in machines))
        settings: dict[str, object] = {
            "acme.enabled": "false",
            "tls.cert_file": certificate.cert_file,
            "tls.key_file": certificate.key_file,
            "cluster.election_timeout_ms": 500,  # all machines share a few cores
            "cluster.lease_ms": 3000,
            "smtp.workers": plan.workers,
            "smtp.greylist_s": plan.greylist_s,
            "smtp.user_recipients_per_hour": 100_000_000,  # counted, and never reached
            "smtp.client_recipients_per_hour": 100_000_000,
            "smtp.blocklists": f'["{BLOCKLIST}"]',
            "smtp.max_connections": 1000,  # the operator edits this line
            "delivery.nameservers": f'["{network.SERVICES}"]',
            "delivery.private_destinations": "true",
            "delivery.retry_s": "[1, 2, 4]",
        }
        if "milter" in plan.filters:
            settings["smtp.milters"] = f'["{network.SERVICES}:{MILTER_PORT}"]'
        if "handler" in plan.filters:
            use = f"{ROOT}/docs/examples/filters/header.py:AddHeader"
            settings["smtp.handlers"] = f'[{{ use = "{use}", args = ["X-Filtered: handler"] }}]'
        if plan.log_entries:
            settings["cluster.max_log_entries"] = settings["cluster.snapshot_threshold"] = plan.log_entries
            settings["cluster.segment_bytes"] = 1 << 20
        return settings
