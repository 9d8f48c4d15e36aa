"""After `setup --from-postfix`, a node refuses and delivers the same mail as the real Postfix that it replaces."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shlex
import shutil
import smtplib
import socket
import ssl
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any, Final

import pytest
from aiosmtpd.smtp import SMTP, AuthResult, Envelope, LoginPassword, Session

from benches.system import postfix
from tests.rig.certificates import Authority
from tests.rig.namespace import own_network
from tests.rig.programs import missing
from tests.rig.servers import dns_server, dovecot
from tests.rig.servers.far_side import resolving
from tests.rig.waiting import until

from .moves import FAR_SERVERS, GUEST, MOVES, OFFICE, PASSWORDS, RELAY_PASSWORDS, SERVER, STORE, STRANGER, Mail, Move

pytestmark = [pytest.mark.nodes, pytest.mark.timeout(600)]

LIMIT_S: Final = 120.0
SMTPRAFT: Final = (sys.executable, "-m", "smtpraft")


@pytest.mark.parametrize("name", MOVES)
def test_the_same_mail_goes_to_the_same_places(name: str) -> None:
    has_tools = shutil.which("ip") and shutil.which("opendkim") and any(Path("/usr/lib").glob("*/sasl2/libplain.so*"))
    lacks = "" if has_tools else "needs iproute2, opendkim and libsasl2-modules"
    if reason := postfix.why_not() or dovecot.why_not() or lacks:
        missing(reason)
    with (
        tempfile.TemporaryDirectory(prefix="smtpraft-move-") as directory,
        own_network([SERVER, OFFICE, GUEST, STRANGER]),
    ):
        Path(directory).chmod(0o755)  # Postfix and Dovecot have users of their own
        try:
            asyncio.run(World(Path(directory), MOVES[name]).run())
        finally:
            for log in (*Path(directory).glob("*.log"), *Path(directory).glob("*/*log")):
                print(log.read_text())


class FarServer:
    """Records the mail that it takes. The provider needs a login, and the primary knows its recipients."""

    def __init__(self, name: str, copies: list[tuple[str, bytes]]) -> None:
        self._name, self._copies = name, copies

    async def handle_RCPT(self, _: SMTP, session: Session, envelope: Envelope, address: str, *__: Any) -> str:  # noqa: N802
        if self._name == "provider" and not session.authenticated:
            return "530 5.7.0 Log in first"
        if self._name == "primary" and address not in PASSWORDS:
            return "550 5.1.1 No such user"
        envelope.rcpt_tos.append(address)
        return "250 Ok"

    async def handle_DATA(self, _: SMTP, session: Session, envelope: Envelope) -> str:  # noqa: N802
        assert isinstance(envelope.content, bytes)
        login = f" {session.auth_data}" if self._name == "provider" else ""
        self._copies += [(f"{self._name} {address}{login}", envelope.content) for address in envelope.rcpt_tos]
        return "250 Ok"


def authenticate(_: SMTP, __: Session, ___: Envelope, mechanism: str, data: LoginPassword) -> AuthResult:
    user = data.login.decode()
    return AuthResult(success=RELAY_PASSWORDS.get(user) == data.password.decode(), handled=False, auth_data=user)


class World:
    """The servers around the one that is moved."""

    def __init__(self, directory: Path, move: Move) -> None:
        self._directory, self._move = directory, move
        self._copies: list[tuple[str, bytes]] = []
        self._certificate = Authority().issue("mail.example.org")
        self._launcher = resolving(dns_server.ADDRESS, str(directory))
        (directory / "store").mkdir()
        self._store = dovecot.Dovecot(directory / "store", PASSWORDS, address=STORE, ports=(24, 12345))

    async def run(self) -> None:
        async with self._far_side():
            with self._postfix() as old:
                await self._check("Postfix")
                await asyncio.to_thread(old.wait_delivered)
                assert self._fates("Postfix") == self._expected()
            async with self._node(old.directory / "etc"):
                await self._check("smtpraft")

                async def is_empty() -> bool:
                    return '"id"' not in await self._command(*SMTPRAFT, "queue", "list", "-w", "json")

                await until(is_empty, "the node's queue is empty", LIMIT_S)
                assert self._fates("smtpraft") == self._expected()

    async def _check(self, server: str) -> None:
        mails = self._move.mails
        refused = [mail for n, mail in enumerate(mails) if not await asyncio.to_thread(submit, mail, f"{server} {n}")]
        assert refused == [mail for mail in mails if mail.fate == "refused"]
        await until(lambda: len(self._fates(server)) >= len(self._expected()), f"{server} delivers", LIMIT_S)

    def _expected(self) -> list[tuple[int, str]]:
        fates = enumerate(mail.fate for mail in self._move.mails)
        return sorted((n, copy) for n, fate in fates if fate not in ("", "refused") for copy in fate.split(", "))

    def _fates(self, server: str) -> list[tuple[int, str]]:
        """Return the copies of the mail that was given to `server`. A bounce would count as a further copy."""
        stored = [(f"store {name}", content) for name in PASSWORDS for content in self._store.mail(name)]
        fates = []
        for place, content in (*self._copies, *stored):
            if number := re.search(rf"Subject: {server} (\d+)".encode(), content):
                selector = re.search(rb"(?s)DKIM-Signature:.*?\bs=(\w+)", content)
                fates.append((int(number[1]), f"{place} {selector[1].decode()}" if selector else place))
        return sorted(fates)

    @contextlib.asynccontextmanager
    async def _far_side(self) -> AsyncIterator[None]:
        names, tls = dns_server.NameServer(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._certificate.configure_cert(tls)
        records = [f"{name}.far.example. A {address}" for name, address in FAR_SERVERS.items()]
        zone = ";".join([*records, "far.example. MX 10 internet.far.example."])
        names.add(dns_server.Zone("far.example", zone, {}, lambda line: None))
        async with contextlib.AsyncExitStack() as stack:
            await stack.enter_async_context(names.serving())
            if self._move is MOVES["domain"]:
                stack.enter_context(self._store)
            for name, address in FAR_SERVERS.items():

                def accept(name: str = name) -> SMTP:
                    logins = {"authenticator": authenticate, "tls_context": tls} if name == "provider" else {}
                    return SMTP(FarServer(name, self._copies), hostname=f"{name}.far.example", **logins)

                port = 587 if name == "provider" else 25
                stack.callback((await asyncio.get_running_loop().create_server(accept, address, port)).close)
            yield

    @contextlib.contextmanager
    def _postfix(self) -> Iterator[postfix.Instance]:
        move, etc = self._move, self._directory / "postfix" / "etc"
        old = postfix.Instance(etc.parent, move.main, move.master, (SERVER, 25), self._launcher)
        self._certificate.private_key_and_cert_chain_pem.write_to_path(etc / "server.pem")
        for name, text in move.files.items():
            (etc / name).write_text(text.replace("{etc}", str(etc)))
            if f" hash:$config_directory/{name}" in move.main:
                subprocess.run(["postmap", "-c", etc, f"hash:{etc / name}"], check=True)
        with contextlib.ExitStack() as stack:
            if "opendkim.conf" in move.files:
                subprocess.run(["openssl", "genrsa", "-out", etc / "dkim.pem", "2048"], check=True, capture_output=True)
                command = ["setpriv", "--pdeathsig", "KILL", "opendkim", "-f", "-x", etc / "opendkim.conf"]
                stack.callback(stack.enter_context(subprocess.Popen(command)).kill)
            stack.callback(old.end)
            old.begin()
            yield old

    @contextlib.asynccontextmanager
    async def _node(self, etc: Path) -> AsyncIterator[None]:
        """Convert the folder, start the node, and run the commands that `setup` prints."""
        out, log = self._directory / "new", self._directory / "node.log"
        printed = await self._command(*SMTPRAFT, "setup", str(out), "--from-postfix", str(etc))
        print(printed)
        (file,) = out.glob("*/*.toml")
        text = (
            file.read_text().replace("/etc/smtpraft", str(file.parent)).replace("/var/lib/smtpraft", str(out / "data"))
        )
        (self._directory / "node.toml").write_text(text)
        await self._command(*SMTPRAFT, "config", "check", str(self._directory / "node.toml"))
        with log.open("wb") as errors:
            node = await asyncio.create_subprocess_exec(
                *self._launcher, *SMTPRAFT, "serve", stderr=errors, env=self._environment()
            )
        try:
            await until(lambda: node.returncode is not None or is_open(SERVER, 25), "the node listens", LIMIT_S)
            for command in re.findall(r"(?m)(?:smtpraft alias import|\bsh) /\S+$", printed):
                await self._command(*shlex.split(command))
            yield
        finally:
            with contextlib.suppress(ProcessLookupError):
                node.kill()
            await node.wait()

    def _environment(self) -> dict[str, str]:
        file = self._directory / "node.toml"
        own = {"SMTPRAFT_CONFIG": str(file), "SMTPRAFT_DELIVERY__PRIVATE_DESTINATIONS": "true"} if file.exists() else {}
        return os.environ | own | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}

    async def _command(self, *words: str) -> str:
        done = await asyncio.to_thread(subprocess.run, words, env=self._environment(), capture_output=True, text=True)
        assert done.returncode == 0, (words, done.stderr)
        return done.stdout


def is_open(address: str, port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((address, port)) == 0


def submit(mail: Mail, subject: str) -> bool:
    """Send a message. Return False if it is refused for good; a temporary refusal fails the test."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    options: dict[str, Any] = {"timeout": LIMIT_S, "source_address": (mail.client, 0)}
    options |= {"context": tls} if mail.port == 465 else {}
    with (smtplib.SMTP_SSL if mail.port == 465 else smtplib.SMTP)(SERVER, mail.port, "pc.example", **options) as client:
        if mail.port == 587:
            client.starttls(context=tls)
        client.ehlo()
        if mail.login:
            client.login(mail.login, PASSWORDS[mail.login])
        code, text = client.mail(mail.sender)
        if code == 250:
            code, text = client.rcpt(mail.recipient)
        if code == 250:
            code, text = client.data(f"From: {mail.sender}\nSubject: {subject}\n\nHello.\n")
    assert code == 250 or code >= 500, (mail, code, text)
    return code == 250
