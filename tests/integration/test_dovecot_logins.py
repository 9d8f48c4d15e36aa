"""Logins that a real Dovecot judges, over a Unix socket and over TCP; left out where it is not installed."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from smtpraft.config import Address
from smtpraft.logins import dovecot as module
from smtpraft.logins.conversation import LoginResult, Step
from smtpraft.logins.dovecot import DovecotLogins
from tests.fault.ports import PortBlock
from tests.unit.logins.clients import login, plain, said_to, scram
from tests.waiting import until, until_blocking

PROGRAM = shutil.which("dovecot", path=f"{os.environ['PATH']}:/usr/sbin")

pytestmark = [
    pytest.mark.nodes,
    pytest.mark.skipif(PROGRAM is None or os.geteuid() != 0, reason="needs dovecot-core, as root"),
]

SETTINGS = """\
base_dir = {run}
state_dir = {run}
log_path = {directory}/log
protocols =
ssl = no
auth_mechanisms = {mechanisms}
auth_failure_delay = 0
disable_plaintext_auth = yes
passdb {{
  driver = passwd-file
  args = username_format=%u {directory}/users
}}
userdb {{
  driver = static
  args = uid=65534 gid=65534 home=/nonexistent
}}
service auth {{
  unix_listener auth-client {{
    mode = 0600
  }}
  inet_listener {{
    address = 127.0.0.1
    port = {port}
  }}
}}
"""
USERS = """\
anna@example.org:{PLAIN}correct horse::::::
bert:{PLAIN}battery staple::::::user=Bert@Example.org
carl:{PLAIN}one two three::::::
suspended:{PLAIN}correct horse::::::nologin=y reason=unpaid
elsewhere:::::::nopassword=y proxy=y host=192.0.2.9
"""
ANNA = Step(LoginResult.WELCOME, user="anna@example.org")
WRONG = Step(LoginResult.WRONG)


class Judge:
    """A Dovecot that does nothing but know people."""

    def __init__(self, directory: Path, port: int) -> None:
        self.directory = directory
        self.run = directory / "run"
        self.socket = str(self.run / "auth-client")
        self.port = port
        (directory / "users").write_text(USERS)
        self._process: subprocess.Popen[bytes] | None = None
        self._groups: list[int] = []

    def start(self, mechanisms: str = "plain login scram-sha-256 cram-md5") -> None:
        file = self.directory / "dovecot.conf"
        file.write_text(SETTINGS.format(run=self.run, directory=self.directory, mechanisms=mechanisms, port=self.port))
        assert PROGRAM is not None
        self._process = subprocess.Popen([PROGRAM, "-F", "-c", str(file)], start_new_session=True)
        self._groups.append(self._process.pid)
        process = self._process
        until_blocking(lambda: os.path.exists(self.socket) or process.poll() is not None, self.log)
        assert process.poll() is None, self.log()

    def stop(self, *, gently: bool = False) -> None:
        """Gently: those who are connected are served on."""
        if self._process is not None:
            self._process.terminate()
            self._process.wait(30)
            if not gently:
                self.kill_rest()
            self._process = None

    def kill_rest(self) -> None:
        for group in self._groups:
            with suppress(ProcessLookupError):
                os.killpg(group, signal.SIGKILL)
        self._groups.clear()

    def log(self) -> str:
        file = self.directory / "log"
        return file.read_text() if file.exists() else ""


@pytest.fixture
def judge() -> Iterator[Judge]:
    # A socket's path has 107 bytes at most.
    with tempfile.TemporaryDirectory(prefix="smtpraft-dovecot-") as name, closing(PortBlock()) as block:
        directory = Path(name)
        directory.chmod(0o755)  # its parts have users of their own
        judge = Judge(directory, block.ports[0])
        try:
            yield judge
        finally:
            judge.stop()
            judge.kill_rest()


class Counted:
    """In the place of `FailedLogins`: what is counted, and who is banned."""

    def __init__(self) -> None:
        self.failures: list[str] = []
        self.guesses: list[bytes | None] = []
        self.banned: set[str] = set()

    def refuses(self, client: str) -> bool:
        return client in self.banned

    def failed(self, client: str, guess: bytes | None = None) -> None:
        self.failures.append(client)
        self.guesses.append(guess)


@pytest.fixture
async def ask() -> AsyncIterator[Callable[[Address | str], DovecotLogins]]:
    made: list[DovecotLogins] = []

    def make(place: Address | str) -> DovecotLogins:
        made.append(DovecotLogins(place, Counted(), home=lambda: "example.org"))  # type: ignore[arg-type]
        made[-1].start()
        return made[-1]

    yield make
    for logins in made:
        await logins.close()


async def test_an_ok_with_nologin_or_proxy_is_no_login(
    judge: Judge, ask: Callable[[Address | str], DovecotLogins], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "smtpraft.logins")
    judge.start()
    logins = ask(judge.socket)
    for name, field in (("suspended", "nologin"), ("elsewhere", "proxy")):
        assert await plain(logins, name, "correct horse") == WRONG
        assert f"with the field {field}" in caplog.text


@pytest.mark.parametrize("over", ["socket", "tcp"])
async def test_dovecot_says_who_a_client_is(
    judge: Judge, ask: Callable[[Address | str], DovecotLogins], over: str
) -> None:
    judge.start()
    place = judge.socket if over == "socket" else Address("127.0.0.1", judge.port)
    logins, another = ask(place), ask(place)  # in one process, as in containers of one process number
    assert await plain(logins, "anna@example.org", "correct horse") == ANNA, judge.log()
    assert await plain(another, "anna@example.org", "correct horse", at_once=False) == ANNA
    assert logins.mechanisms == ("PLAIN", "LOGIN", "SCRAM-SHA-256")
    for at_once in (False, True):
        assert await login(logins, "anna@example.org", "correct horse", at_once=at_once) == ANNA
    assert await scram(logins, "anna@example.org", "correct horse") == ANNA
    assert await plain(logins, "bert", "battery staple") == Step(LoginResult.WELCOME, user="bert@example.org")
    assert await plain(logins, "carl", "one two three") == Step(LoginResult.WELCOME, user="carl@example.org")
    steps = await asyncio.gather(*(plain(logins, "anna@example.org", f"guess {n}") for n in range(5)))
    assert steps == [WRONG] * 5
    assert await scram(logins, "anna@example.org", "wrong", client="2001:db8::1") == WRONG
    assert await plain(logins, "nobody@example.org", "correct horse") == WRONG
    counted = logins._failed_logins
    assert isinstance(counted, Counted)
    assert sorted(counted.failures) == ["192.0.2.1"] * 6 + ["2001:db8::1"]
    for password in ("old password", "old password", "another"):
        assert await login(logins, "anna@example.org", password) == WRONG
    assert counted.guesses[-3] == counted.guesses[-2] != counted.guesses[-1]
    assert len(set(counted.guesses)) == 9
    counted.banned.add("192.0.2.1")
    assert await plain(logins, "anna@example.org", "correct horse") == WRONG
    counted.banned.clear()
    assert await said_to(logins.converse("PLAIN", "192.0.2.1"), bytes(20_000)) == Step(LoginResult.MALFORMED)
    conversation = logins.converse("LOGIN", "192.0.2.1")
    await said_to(conversation, None)
    conversation.end()
    assert await plain(logins, "anna@example.org", "correct horse") == ANNA
    assert "BUG" not in judge.log()
    assert "Error" not in judge.log()


async def test_clients_are_told_to_come_again_while_dovecot_is_away(
    judge: Judge, ask: Callable[[Address | str], DovecotLogins], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "WAIT_CONNECTED_S", 0.1)
    logins = ask(judge.socket)
    assert logins.mechanisms == ("PLAIN",)
    assert await plain(logins, "anna@example.org", "correct horse") == Step(LoginResult.UNAVAILABLE)
    judge.start("plain login")
    await until(logins._linked.is_set)
    assert logins.mechanisms == ("PLAIN", "LOGIN")
    assert await plain(logins, "anna@example.org", "correct horse") == ANNA
    conversation = logins.converse("LOGIN", "192.0.2.1")
    await said_to(conversation, None)
    judge.stop()
    assert await said_to(conversation, b"anna@example.org") == Step(LoginResult.UNAVAILABLE)
    await until(lambda: not logins._linked.is_set())
    assert logins.mechanisms == ("PLAIN", "LOGIN")
    judge.start("plain")
    await until(logins._linked.is_set)
    assert await plain(logins, "anna@example.org", "correct horse") == ANNA
    assert isinstance(logins._failed_logins, Counted)
    assert not logins._failed_logins.failures


async def test_a_dovecot_that_was_started_anew_is_asked(
    judge: Judge, ask: Callable[[Address | str], DovecotLogins], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its old process serves old connections on, by its old settings."""
    monkeypatch.setattr(module, "RENEW_S", 0.2)
    judge.start()
    logins = ask(judge.socket)
    await until(logins._linked.is_set)
    conversation = logins.converse("LOGIN", "192.0.2.1")
    await said_to(conversation, None)
    judge.stop(gently=True)
    judge.start("plain")
    await until(lambda: logins.mechanisms == ("PLAIN",))
    assert await said_to(conversation, b"anna@example.org") == Step(LoginResult.CHALLENGE, b"Password:")
    assert await said_to(conversation, b"correct horse") == ANNA
    assert await plain(logins, "anna@example.org", "correct horse") == ANNA
