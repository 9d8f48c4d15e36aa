"""A cluster goes from each earlier release to this one, node by node, under load; old and new ones lead."""

from __future__ import annotations

import asyncio
import itertools
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest

from smtpraft.client.api import ApiClient
from smtpraft.client.exits import Exit
from smtpraft.cluster.base.level import LEVEL
from smtpraft.protocols.dkim.keys import generate
from smtpraft.tools.demo.book import ID_FIELD, AttemptOutcome
from smtpraft.tools.demo.nodes import DemoNode
from tests.rig import faulty_handler
from tests.rig.certificates import CertificateFolder
from tests.rig.cluster.accounts import HOME, POSTMASTER, TEAM, Accounts, Person, furnish
from tests.rig.cluster.load import Load
from tests.rig.cluster.membership import succeed, wipe
from tests.rig.cluster.nodes import PATIENT, Cluster, Stage, log_of
from tests.rig.cluster.previous import (
    FIRST,
    IN_EVERY_RUN,
    RELEASES,
    ROOT,
    Environment,
    build_previous,
    launch_previous,
    levels,
    running,
    unbuilt,
    wait_level,
)
from tests.rig.cluster.settings import config_of, configure, settings_of
from tests.rig.cluster.tapped import Tapped, wait_encrypted
from tests.rig.smtp_client import PASSWORD, SmtpClient, outcome_of
from tests.rig.waiting import LIMIT_S, until

# `func_only`: building the older release takes minutes on a busy machine, and is no part of a test.
pytestmark = [pytest.mark.ops, pytest.mark.timeout(300, func_only=True)]

MESSAGES = 300
"""So many each combination of leader and followers takes."""


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Environment]:
    """Builds a release, once; gives the environment that runs it."""
    return cache(lambda release: running(build_previous(tmp_path_factory.mktemp(release), release)))


@pytest.fixture
def previous(built: Callable[[str], Environment], release: str) -> Environment:
    """The environment that runs the test's `release`, compiled."""
    return built(release)


def level_shown(release: str) -> int | None:
    """Return the level in the status of a cluster of `release`. The first knows of none."""
    return None if release == FIRST else RELEASES[release]


async def start_previous(cluster: Cluster, release: str, previous: Environment, **settings: str) -> None:
    """Start all nodes with an earlier release; return when they work."""
    for node in cluster.nodes:
        launch_previous(node, previous, **settings)
    for node in cluster.nodes:
        await cluster.wait_ready(node)
    await wait_level(cluster, level_shown(release))  # nodes of this release would go on to a higher one


async def stop(stage: Stage, node: DemoNode) -> None:
    """Stop `node` in good order; it starts again with `stage.cluster.restart`."""
    stage.terminate(node)
    assert node.process is not None
    assert await asyncio.to_thread(node.process.wait, LIMIT_S) == 0


async def lead(cluster: Cluster, node: DemoNode) -> None:
    """Have `node` lead, asked for by a hand-over."""

    async def leads() -> bool:
        leader = await cluster.leader()
        if leader is not node:
            endpoint = f"127.0.0.1:{leader.admin_port}"
            ask = ApiClient([], timeout_s=5.0).ask
            await asyncio.to_thread(ask, endpoint, "POST", "/v1/leader/transfer", {"to": node.id})
        return leader is node

    await until(leads, f"{node.id} leads")


async def works(cluster: Cluster, load: Load, messages: int = MESSAGES) -> None:
    """The cluster as it is now takes mail, and all that answer are of one mind at one index."""
    for _ in range(messages // 10):
        await load.wait_acknowledged(10)
        await cluster.statuses()


def encryption(node: DemoNode) -> dict[str, bool | None]:
    """Return for each peer whether the node's connections with it are encrypted."""
    return {name: peer["encrypted"] for name, peer in (node.status() or {}).get("peers", {}).items()}


@pytest.mark.parametrize(
    "release", [pytest.param(each, marks=pytest.mark.nodes if each in IN_EVERY_RUN else ()) for each in RELEASES]
)
async def test_a_cluster_is_upgraded_under_load(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, release: str
) -> None:
    """The short form: nothing is built, and each combination takes a few messages."""
    await upgrade(tmp_path, release, unbuilt(release, tmp_path_factory), "leader", 20)


@pytest.mark.parametrize("first", ["leader", "follower"])
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.serial
async def test_the_previous_release_and_this_one_run_side_by_side(
    tmp_path: Path, release: str, previous: Environment, first: str
) -> None:
    await upgrade(tmp_path, release, previous, first, MESSAGES)


async def upgrade(tmp_path: Path, release: str, previous: Environment, first: str, messages: int) -> None:
    """Three nodes are upgraded one by one, the leader or a follower; after each, an old and a new node lead in turn.

    The last one brings the cluster to the new level, and goes on under load at that.
    """
    async with Stage(tmp_path, settings=PATIENT, start=False) as stage:
        cluster, journal = stage.cluster, stage.journal
        await start_previous(cluster, release, previous)
        async with stage.load(clients_per_node=2) as load:
            await works(cluster, load, messages)
            old, new = list(cluster.nodes), list[DemoNode]()
            while old:
                leader = await cluster.leader()
                victim = next((node for node in old if node is not leader), old[0])
                if first == "leader":
                    await lead(cluster, victim)
                (outage,) = stage.terminate(victim)
                assert victim.process is not None
                assert await asyncio.to_thread(victim.process.wait, LIMIT_S) == 0
                await stage.restart(outage)
                old.remove(victim)
                new.append(victim)
                for node in (*old[:1], new[-1]):
                    await lead(cluster, node)
                    await works(cluster, load, messages)
                if old:
                    expected = {peer.id: peer in new or RELEASES[release] >= 3 for peer in cluster.others(victim)}
                    await until(lambda node=victim, expected=expected: encryption(node) == expected, f"{expected}")
                    assert await levels(cluster) == ({None, 1} if release == FIRST else {RELEASES[release]})
            await wait_level(cluster)
            await wait_encrypted(cluster)
            await works(cluster, load, messages)
            await load.finish()
        await stage.settle()
        stage.check_mail()
        journal.check_sessions()
        assert not journal.repeats()
        assert not journal.of(AttemptOutcome.UNKNOWN)
        print(f"\n{first} first: acknowledged={len(journal.answers)} lost=0 repeats={len(journal.repeats())}")


def kill_children(parent: int) -> None:
    for children in Path(f"/proc/{parent}/task").glob("*/children"):
        for pid in children.read_text().split():
            os.kill(int(pid), signal.SIGKILL)


@pytest.mark.parametrize("release", ["6f1245e8"])
@pytest.mark.serial
async def test_nodes_that_run_on_after_the_package_was_replaced_lose_no_mail(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, release: str
) -> None:
    """Their children end meanwhile, and cannot be started again: the module of the filter process has another name."""
    previous, installed = unbuilt(release, tmp_path_factory), tmp_path / "installed"
    installed.symlink_to(previous["PYTHONPATH"])
    handlers = [{"use": f"{faulty_handler.__file__}:Faulty", "args": [str(tmp_path / "checked")]}]
    expected = ["verdict=fail", "filter process ", "worker", "no child process can be started"]
    async with Stage(tmp_path, settings=PATIENT, expected=expected, start=False) as stage:
        cluster, journal = stage.cluster, stage.journal
        filtering, with_worker, _ = cluster.nodes
        configure(filtering, smtp={"handlers": handlers})
        configure(with_worker, smtp={"workers": 1})
        await start_previous(cluster, release, previous | running(installed))
        async with stage.load(clients_per_node=2) as load:
            await works(cluster, load, 50)
            (tmp_path / "new").symlink_to(ROOT)
            (tmp_path / "new").replace(installed)
            for node in cluster.nodes:
                kill_children(stage.pid_of(node.id))
            await until(lambda: "No module named" in log_of(filtering), "the filter process cannot start")
            await until(lambda: "after an upgrade, restart the node" in log_of(with_worker), "nor can the worker")
            for node in cluster.nodes:
                await works(cluster, load, 50)
                await stop(stage, node)
                await cluster.restart(node)
            await wait_level(cluster)
            await works(cluster, load, 50)
            await load.finish()
        await stage.settle()
        journal.check_mail()
        assert not [each for each in journal.troubles if re.search(r"\b5\d\d 5\.", str(each))]
        checked = {line.removeprefix(ID_FIELD).decode() for line in (tmp_path / "checked").read_bytes().splitlines()}
        assert {answer.attempt for answer in journal.answers if answer.node == filtering.id} <= checked
        print(f"\nacknowledged={len(journal.answers)} lost=0")


async def on_machine(node: DemoNode, *words: str) -> subprocess.CompletedProcess[str]:
    """Run a command of this release with the node's file, and so through its socket."""
    command = [sys.executable, "-m", "smtpraft", *words, "--config", str(config_of(node))]
    return await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=LIMIT_S)


@pytest.mark.parametrize("release", ["69cfb317"])
@pytest.mark.serial
async def test_a_cluster_is_upgraded_and_adopts_its_settings_under_load(
    tmp_path: Path, release: str, previous: Environment
) -> None:
    """No client of a running node gets a 4yz or a 5yz. Afterwards the nodes need neither their key nor their routes."""
    key = tmp_path / "dkim.pem"
    key.touch(0o600)
    key.write_bytes(generate(ed25519=True))
    async with Stage(tmp_path, settings=PATIENT, start=False) as stage:
        cluster, journal = stage.cluster, stage.journal
        first, second, last = cluster.nodes
        for node in cluster.nodes:
            configure(node, dkim={"keys": [{"domain": HOME, "selector": "s1", "key_file": str(key)}]})
        await start_previous(cluster, release, previous)

        async def restart(node: DemoNode) -> None:
            (outage,) = stage.terminate(node)
            assert node.process is not None
            assert await asyncio.to_thread(node.process.wait, LIMIT_S) == 0
            await stage.restart(outage)

        async def typed(node: DemoNode, *words: str) -> str:
            done = await on_machine(node, *words)
            assert done.returncode == 0, done.stderr
            await works(cluster, load, MESSAGES // 3)
            return done.stdout

        async with stage.load(clients_per_node=2) as load:
            for node in cluster.nodes:  # `first` is old itself, then knows of two old nodes, then of one
                await works(cluster, load)
                refused = await on_machine(first, "config", "adopt")
                assert refused.returncode != 0
                assert re.search("(?s)older release.*upgrade", refused.stderr), refused.stderr
                await restart(node)
            assert (await typed(second, "config", "adopt", "--trim")).startswith("revision 1:")
            assert (await typed(last, "config", "set", "smtp.max_message_bytes", "7000000")).startswith("revision 2:")
            key.unlink()
            for node in (first, second):  # only the file of the first still has the old settings
                await restart(node)
            assert re.search(rf"{HOME}\W+s1\W+signing", await typed(first, "dkim", "list"))
            for node in cluster.nodes:
                async with SmtpClient("127.0.0.1", node.smtp_port) as line:
                    assert "SIZE 7000000" in [offer[4:] for offer in line.heard]
            await load.finish()
        await stage.settle()
        stage.check_mail()
        journal.check_sessions()
        assert not [each for each in journal.troubles if re.search(r"\b5\d\d 5\.", str(each))], "nor during a restart"
        assert not journal.repeats()
        assert not journal.of(AttemptOutcome.UNKNOWN)
        print(f"\nacknowledged={len(journal.answers)} lost=0")


@pytest.mark.parametrize("release", ["2ee4c895"])
@pytest.mark.serial
async def test_a_change_of_the_document_applies_at_once_on_both_releases(
    tmp_path: Path, release: str, previous: Environment
) -> None:
    """Only a new leader names the entry that a confirmation needs, and only a new follower asks for it."""
    sizes = itertools.count(7_000_000)
    async with Stage(tmp_path, settings=PATIENT, start=False) as stage:
        cluster = stage.cluster
        await start_previous(cluster, release, previous)

        async def typed(*words: str) -> None:
            done = await on_machine(await cluster.leader(), *words)
            assert done.returncode == 0, done.stderr

        await typed("config", "adopt")
        async with stage.load(clients_per_node=1) as load:
            for upgraded in cluster.nodes:
                (outage,) = stage.terminate(upgraded)
                assert upgraded.process is not None
                assert await asyncio.to_thread(upgraded.process.wait, LIMIT_S) == 0
                await stage.restart(outage)
                await typed("check", "quorum", "--wait", str(LIMIT_S))
                for leader in (cluster.nodes[-1], upgraded):
                    await lead(cluster, leader)
                    await typed("config", "set", "smtp.max_message_bytes", size := str(next(sizes)))
                    for node in cluster.nodes:
                        async with SmtpClient("127.0.0.1", node.smtp_port) as line:
                            assert f"SIZE {size}" in [offer[4:] for offer in line.heard]
                    await works(cluster, load, 20)
            await wait_level(cluster)
            await load.finish()
        await stage.settle()
        stage.check_mail()
        stage.journal.check_sessions()
        assert not stage.journal.repeats()


@pytest.mark.nodes
async def test_a_node_that_missed_the_new_level_and_an_empty_one_join(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """The one that misses it is upgraded, and can dial the others but not be dialled: so the level rises without it."""
    release = list(RELEASES)[-1]
    settings = PATIENT | {"CLUSTER__LEASE_MS": "60000"}  # its session stays open
    async with Stage(tmp_path, settings=settings, start=False) as stage:
        cluster, tapped = stage.cluster, Tapped(stage.cluster)
        first, missing, last = cluster.nodes
        async with tapped.listening():
            for node in cluster.nodes:
                launch_previous(node, unbuilt(release, tmp_path_factory), **settings, **tapped.settings(node))
            for node in cluster.nodes:
                await cluster.wait_ready(node)
            await wait_level(cluster, RELEASES[release])
            for node in (first, missing):
                await stop(stage, node)
                tapped.launch(node)
                await cluster.wait_ready(node)
            await until(lambda: (first.status() or {}).get("level_waits_for") == [last.id], "only one is old")
            await tapped.taps[missing.id].close()
            stage.kill(last)
            tapped.launch(last)
            await until(lambda: all((node.status() or {}).get("level") == LEVEL for node in (first, last)), "it rises")
            assert (missing.status() or {})["level"] == RELEASES[release]
            stage.kill(missing)

            tapped.forget()
            await tapped.taps[missing.id].open()
            tapped.launch(missing)
            await cluster.wait_ready(missing)
            await wait_level(cluster)

            await stop(stage, last)
            wipe(last)
            tapped.launch(last, CLUSTER__PEERS="[]", CLUSTER__JOIN=tapped.address(missing))
            await until(lambda: "waiting to be admitted" in log_of(last))
            await succeed(first, "member", "replace", last.id, tapped.address(last))
            await cluster.wait_ready(last)
            await wait_level(cluster)
            await wait_encrypted(cluster)
            async with stage.load(clients_per_node=1) as load:
                await load.wait_acknowledged(10)
                await load.finish()
            await stage.settle()
            stage.check_mail()
            assert not tapped.saw(b"SMTPRAFT")


@pytest.mark.serial
async def test_user_records_wait_for_the_last_node_of_level_2(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """Both releases change one account in turn, and agree on its passwords. An alias domain is refused."""
    shop, ann = CertificateFolder(tmp_path), f"ann@{HOME}"
    files = shop.files(HOME)
    async with Stage(tmp_path, count=2, settings=PATIENT, start=False) as stage:
        cluster, accounts = stage.cluster, Accounts(stage, shop, 0)
        old, new = cluster.nodes
        for node in cluster.nodes:
            furnish(node, accounts.submissions_port(node), files)
        domains = f"{HOME},alias.example"
        launch_previous(old, unbuilt("d13857e", tmp_path_factory), SMTP__LOCAL_DOMAINS=domains)
        cluster.launch(new, SMTP__LOCAL_DOMAINS=domains)
        for node in cluster.nodes:
            await cluster.wait_ready(node)
        await wait_level(cluster, 2)

        await accounts.add_user(old, ann)
        phone = (await succeed(new, "user", "app", "add", ann, "phone")).split("Password")[1].split()[0]
        for changing, password in ((new, "the second password"), (old, "the third password")):
            await accounts.change(changing, "users/password", name=ann, password=password)
            for node, (tried, code) in itertools.product(
                cluster.nodes, ((password, "235"), (phone, "235"), (PASSWORD, "535"))
            ):
                async with SmtpClient("127.0.0.1", accounts.submissions_port(node), accounts.tls) as line:
                    assert (await line.log_in(ann, tried)).startswith(code), (node.id, tried)
        await cluster.statuses()

        alias = {"name": "@alias.example", "targets": [f"@{HOME}"]}
        with pytest.raises(AssertionError, match="alias domains need this release on all nodes"):
            await accounts.change(new, "aliases/add", **alias)
        await stop(stage, old)
        await cluster.restart(old)
        await wait_level(cluster)
        await accounts.change(new, "aliases/add", **alias)


class Modern:
    """A client of one node that uses whatever the node offers, and tries what it does not."""

    def __init__(self, stage: Stage, node: DemoNode) -> None:
        self._node = node
        self._journal = stage.journal
        self._number = stage.journal.new_sender(node.id)
        self.used: Counter[str] = Counter()
        self.stops = False

    async def run(self) -> None:
        """Send until told to stop."""
        for number in itertools.count(1):
            if self.stops:
                return
            relays = number % 3 != 0  # else a stranger, with mail that leaves for the postmaster's mailbox
            async with SmtpClient("127.0.0.1" if relays else "127.0.1.1", self._node.smtp_port) as line:
                to, recipient = ("one@demo.example",) * 2 if relays else (f"postmaster@{HOME}", POSTMASTER)
                await self._send(line, f"{number}-{self._number}-1", to, recipient, relays=relays)
            await asyncio.sleep(0.05)

    async def _send(self, line: SmtpClient, attempt: str, to: str, recipient: str, *, relays: bool) -> None:
        content = ID_FIELD + attempt.encode() + b"\r\nSubject: x\r\n\r\nhello\r\n"
        for command, parameters in (
            ("MAIL FROM:<a@demo.example>", " RET=HDRS ENVID=one"),
            (f"RCPT TO:<{to}>", " NOTIFY=FAILURE,DELAY ORCPT=rfc822;first@demo.example"),
        ):
            reply = await line.say(command + parameters)
            if "DSN" not in line.offers and reply.startswith("555"):  # else the last old node has gone meanwhile
                self.used["no DSN"] += relays  # a stranger is never offered it
                reply = await line.say(command)
            else:
                self.used["DSN"] += 1
            assert reply.startswith("250"), reply
        self._journal.open(attempt, content, (recipient,))
        assert "CHUNKING" in line.offers
        line.write(b"BDAT %d\r\n%b" % (20, content[:20]))
        assert (await line.reply()).startswith("250")
        line.write(b"BDAT %d LAST\r\n%b" % (len(content) - 20, content[20:]))
        sent_at = time.monotonic()
        reply = await line.reply()
        self._journal.close(attempt, outcome_of(reply), sent_at)
        self.used["relayed" if relays else "forwarded"] += 1


@pytest.mark.parametrize("first", ["leader", "follower"])
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.serial
async def test_new_features_wait_for_the_last_old_node(
    tmp_path: Path, release: str, previous: Environment, first: str
) -> None:
    """New nodes have certificates, and clients that use all they can; users and aliases wait for level 2."""
    shop = CertificateFolder(tmp_path)
    files = shop.files(HOME)
    async with Stage(tmp_path, settings=PATIENT, start=False) as stage:
        cluster, journal, accounts = stage.cluster, stage.journal, Accounts(stage, shop, 0)
        [route] = settings_of(cluster.nodes[0])["delivery"]["routes"]
        # As `furnish` sets them: a node defers the mail of a domain that only the others have a route for.
        alike = {"SMTP__RELAY_NETWORKS": "127.0.0.1/32", "DELIVERY__ROUTES": f"demo.example={route['to']}"}
        await start_previous(cluster, release, previous, **alike)
        clients: dict[Modern, asyncio.Task[None]] = {}
        async with stage.load(clients_per_node=2) as load:
            old = list(cluster.nodes)
            while old:
                await works(cluster, load)
                leader = await cluster.leader()
                victim = next((node for node in old if (node is leader) == (first == "leader")), old[0])
                (outage,) = stage.terminate(victim)
                assert victim.process is not None
                assert await asyncio.to_thread(victim.process.wait, LIMIT_S) == 0
                furnish(victim, accounts.submissions_port(victim), files)
                await stage.restart(outage)
                old.remove(victim)
                client = Modern(stage, victim)
                clients[client] = asyncio.create_task(client.run())
                if old and release == FIRST:
                    with pytest.raises(AssertionError, match="older release"):
                        await accounts.add_user(victim, f"ann@{HOME}")
                    with pytest.raises(AssertionError, match="older release"):
                        await accounts.add_alias(victim, TEAM)
                elif len(old) == (0 if release == FIRST else 2):
                    await accounts.add_user(victim, f"ann@{HOME}")
                    await accounts.add_alias(victim, TEAM)
            people = [Person(accounts, node, f"ann@{HOME}", keeps=True, pace_s=0.05) for node in cluster.nodes]
            sending = [asyncio.create_task(person.run()) for person in people]
            await until(lambda: all(client.used["DSN"] > 10 for client in clients), "notifications are asked for")
            await works(cluster, load)
            for sender in (*clients, *people):
                sender.stops = True
            await asyncio.gather(*clients.values(), *sending)
            await load.finish()
        await stage.settle()
        accounts.check()
        stage.check_mail()
        journal.check_sessions()
        assert not journal.repeats()
        assert not journal.of(AttemptOutcome.UNKNOWN)
        used = sum((client.used for client in clients), Counter())
        assert bool(used["no DSN"]) == (release == FIRST)
        print(f"\n{first} first: acknowledged={journal.acknowledged} lost=0 used={dict(used)}")


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.serial
async def test_an_old_node_that_comes_back_is_told_to_upgrade(
    tmp_path: Path, release: str, previous: Environment
) -> None:
    """With the directory that this release has worked in, and with the old one, from before the upgrade."""
    async with Stage(tmp_path, settings=PATIENT, start=False, expected=(" ERROR ",)) as stage:
        cluster = stage.cluster
        await start_previous(cluster, release, previous)
        for node in cluster.nodes:
            await stop(stage, node)
            if node is cluster.nodes[-1]:
                shutil.copytree(node.directory / "data", tmp_path / "before", ignore=shutil.ignore_patterns("*.sock"))
            await cluster.restart(node)
        await wait_level(cluster)
        await stop(stage, node)
        log = node.directory / "log"

        launch_previous(node, previous)
        assert node.process is not None
        assert await asyncio.to_thread(node.process.wait, LIMIT_S) == Exit.CONFIG  # which systemd does not restart
        assert "upgrade this node" in log.read_text()

        seen = log.stat().st_size
        launch_previous(node, previous, NODE__DATA_DIR=str(tmp_path / "before"))
        await until(lambda: "upgrade this node" in log.read_bytes()[seen:].decode(), "the others tell it")
        async with stage.load(cluster.others(node), clients_per_node=2) as load:
            await load.wait_acknowledged(60)
            await load.finish()
        assert not node.ready()
        node.kill()

        await cluster.restart(node)
        await stage.settle()


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.serial
async def test_the_previous_release_declines_what_this_one_wrote(tmp_path: Path, previous: Environment) -> None:
    """There is no way back on the same directory: an old node says so, and leaves the newer database as it is."""
    async with Stage(tmp_path, count=1, expected=(" ERROR ", " CRITICAL ", "Traceback")) as stage:
        (node,) = stage.cluster.nodes
        await wait_level(stage.cluster)
        await stop(stage, node)
        database = node.directory / "data" / "spool" / "queue.db"
        before = database.read_bytes()
        launch_previous(node, previous)
        assert node.process is not None
        assert await asyncio.to_thread(node.process.wait, LIMIT_S) == Exit.CONFIG
        assert "upgrade this node" in (node.directory / "log").read_text()
        assert database.read_bytes() == before
        await stage.cluster.restart(node)
