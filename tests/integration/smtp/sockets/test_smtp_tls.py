"""TLS with clients, on real sockets: both event loops, compiled and plain."""

import asyncio
import gc
import hashlib
import itertools
import socket
import ssl
import threading
import weakref
from base64 import b64encode
from pathlib import Path
from typing import Any

import pytest
import trustme

from smtpraft.compiled import is_compiled
from smtpraft.protocols.tls import server as tls_server
from smtpraft.protocols.tls.layer import OLD_CIPHERS
from smtpraft.protocols.tls.server import LAST_FLIGHT_BYTES_MAX
from smtpraft.runtime.keyfiles.pem import load_pem
from smtpraft.runtime.turns import PASS_S
from smtpraft.smtp import session as session_module
from tests.rig.certificates import CertificateFolder
from tests.rig.clock import HOUR_S, Clock
from tests.rig.parts.halves import plain_modules
from tests.rig.parts.people import ANN, PASSWORD, People
from tests.rig.waiting import LIMIT_S, until

from .server import Client, ServerRig, StartServer, turns

NAME = "mx.test"
FROM = b"MAIL FROM:<" + ANN.encode() + b">"


@pytest.fixture
def shop(tmp_path: Path) -> CertificateFolder:
    return CertificateFolder(tmp_path)


@pytest.fixture(params=["compiled", "plain"] if is_compiled(session_module) else ["plain"])
def engine(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "plain":
        monkeypatch.setattr("smtpraft.smtp.server.SessionProtocol", plain_modules()["session"].SessionProtocol)


@pytest.fixture
async def server(start_server: StartServer, shop: CertificateFolder, engine: None) -> ServerRig:
    """A server with a listener for other servers and one for people who want TLS at once."""
    return await start_server(
        certificates=shop.read(shop.files(NAME)),
        listen=["127.0.0.1:0", "submissions=127.0.0.1:0"],
        people=People(),
    )


async def secured(server: ServerRig, shop: CertificateFolder, **how: Any) -> Client:
    """Return a client that has TLS from the first byte."""
    return await server.connect(listener=1, ssl=shop.client(), server_hostname=NAME, **how)


async def test_a_session_inside_tls_is_freed_without_the_garbage_collector(
    server: ServerRig, shop: CertificateFolder
) -> None:
    """A node rarely runs a full collection, so a reference cycle through the TLS layer would be a memory leak."""
    gc.collect()
    gc.disable()
    try:
        implicit, upgraded = await secured(server, shop), await server.connect()
        await log_in(implicit)
        await upgraded.greet()
        await start_tls(upgraded, shop)
        assert await upgraded.ask(b"EHLO client.example", b"MAIL FROM:<a@b>", b"RCPT TO:<c@d>", b"DATA") == 354
        clients = [weakref.ref(session.session) for session in server.smtp.host.admission.sessions]
        implicit.vanish(reset=True)
        upgraded.vanish(reset=True)
        await until(lambda: not server.smtp.statistics.connections)
        await until(lambda: [client() for client in clients] == [None, None], "both sessions are freed")
    finally:
        gc.enable()


async def log_in(client: Client) -> None:
    """Greeting, EHLO and AUTH."""
    await client.greet()
    assert await client.ask(b"AUTH PLAIN " + b64encode(b"\0" + ANN.encode() + b"\0" + PASSWORD)) == 235


async def start_tls(client: Client, shop: CertificateFolder, name: str = NAME) -> None:
    assert await client.ask(b"STARTTLS") == 220
    await client.writer.start_tls(shop.client(), server_hostname=name)


async def send(client: Client, content: bytes = b"Subject: x\r\n\r\ntext\r\n") -> None:
    assert await client.ask(FROM, b"RCPT TO:<c@d.example>", b"DATA") == 354
    await client.say(content + b".\r\n")
    assert (await client.hear()).startswith(b"250 ")


async def test_mail_after_starttls_is_accepted_and_marked_as_encrypted(
    server: ServerRig, shop: CertificateFolder
) -> None:
    client = await server.connect()
    await client.hear()
    await client.say(b"EHLO client.example\r\n")
    assert b"STARTTLS" in await client.hear()
    await start_tls(client, shop)
    await client.say(b"EHLO client.example\r\n")
    assert b"STARTTLS" not in await client.hear()
    await send(client)
    assert b"with ESMTPS (TLSv1.3 TLS_" in server.accepted[0][1]
    assert server.smtp.statistics.tls_sessions == {"TLSv1.3": 1}
    assert await client.ask(b"STARTTLS") == 503
    assert await client.ask(b"QUIT") == 221
    assert await client.hear_all() == b""


async def test_implicit_tls(server: ServerRig, shop: CertificateFolder) -> None:
    client = await secured(server, shop)
    await log_in(client)
    await send(client)
    assert b"with ESMTPSA (" in server.accepted[0][1]
    assert await client.ask(b"QUIT") == 221
    assert await client.hear_all() == b""


async def test_commands_sent_before_the_handshake_are_discarded(server: ServerRig, shop: CertificateFolder) -> None:
    """RFC 3207 §4.2. In one segment, as somebody in the middle would put it there."""
    client = await server.connect()
    await client.greet()
    assert await client.ask(b"MAIL FROM:<a@b>") == 250
    await client.say(b"STARTTLS\r\nEHLO evil.example\r\nMAIL FROM:<evil@example.org>\r\n")
    assert (await client.hear()).startswith(b"220 ")
    await client.writer.start_tls(shop.client(), server_hostname=NAME)
    await client.say(b"RCPT TO:<c@d>\r\n")
    assert await client.hear() == b"503 5.5.1 Error: need MAIL command\r\n"
    assert await client.ask(b"EHLO client.example", b"MAIL FROM:<a@b>") == 250


async def test_plain_text_in_the_place_of_a_handshake_ends_the_connection(server: ServerRig) -> None:
    client = await server.connect()
    await client.greet()
    assert await client.ask(b"STARTTLS") == 220
    await client.say(b"EHLO evil.example\r\nMAIL FROM:<evil@example.org>\r\n")
    assert b"250" not in await client.hear_all()
    await until(lambda: server.smtp.statistics.tls_failures == 1)
    await until(lambda: server.smtp.statistics.connections == 0)


async def test_starttls_takes_no_argument_and_needs_a_certificate(
    start_server: StartServer, shop: CertificateFolder, engine: None
) -> None:
    with_certificate = await start_server(certificates=shop.read(shop.files(NAME)))
    client = await with_certificate.connect()
    await client.greet()
    assert await client.ask(b"STARTTLS now") == 501
    without = await start_server()
    client = await without.connect()
    await client.hear()
    await client.say(b"EHLO client.example\r\n")
    assert b"STARTTLS" not in await client.hear()
    assert await client.ask(b"STARTTLS") == 502


async def test_large_messages_and_commands_in_one_go(server: ServerRig, shop: CertificateFolder) -> None:
    client = await secured(server, shop)
    await log_in(client)
    header = (
        b"Date: Thu, 26 Nov 2026 12:00:00 +0000\r\nMessage-ID: <x@y>\r\nFrom: a@b\r\n\r\n"  # or they would be added
    )
    content = header + (b"x" * 70 + b"\r\n") * 140_000
    for _ in range(2):
        await client.say(FROM + b"\r\nRCPT TO:<c@d.example>\r\nDATA\r\n")
        assert [(await client.hear())[:3] for _ in range(3)] == [b"250", b"250", b"354"]
        await client.say(content + b".\r\nNOOP\r\nRSET\r\n")
        assert [(await client.hear())[:3] for _ in range(3)] == [b"250"] * 3
    assert server.contents() == [content, content]


async def test_what_waits_during_a_commit_is_answered_after_it(server: ServerRig, shop: CertificateFolder) -> None:
    """A session that is busy does not read: text that has come stays in the layer, and wakes nobody by itself."""
    client = await secured(server, shop)
    await log_in(client)
    assert await client.ask(FROM, b"RCPT TO:<c@d.example>", b"DATA") == 354
    server.shut_gate()
    await client.say(b"Subject: x\r\n\r\n.\r\n")
    await until(lambda: server.handed_over == 1)
    for _ in range(3):
        await client.say(b"NOOP\r\n")
        await turns()  # in records of their own
    server.open_gate()
    assert [(await client.hear())[:3] for _ in range(4)] == [b"250"] * 4
    assert await client.ask(b"QUIT") == 221


async def test_a_client_that_half_closes_is_answered(server: ServerRig, shop: CertificateFolder) -> None:
    """With sockets of the standard library, whose TLS can end one direction."""

    def talk() -> bytes:
        host, port = server.smtp.addresses[0]
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        tls = shop.client().wrap_bio(incoming, outgoing, server_hostname=NAME)
        with socket.create_connection((host, port), LIMIT_S) as plain:

            def step(action: Any, *arguments: Any) -> Any:
                while True:
                    try:
                        return action(*arguments)
                    except ssl.SSLWantReadError:
                        if outgoing.pending:
                            plain.sendall(outgoing.read())
                        incoming.write(plain.recv(65536))

            plain.recv(1000)
            plain.sendall(b"STARTTLS\r\n")
            plain.recv(1000)
            step(tls.do_handshake)
            tls.write(b"EHLO a.example\r\n" + FROM + b"\r\nRCPT TO:<c@d.example>\r\nDATA\r\n")
            heard = b""
            while b"354 " not in heard:
                heard += step(tls.read, 1000)
            tls.write(b"Subject: x\r\n\r\ntext\r\n.\r\n")
            plain.sendall(outgoing.read())
            plain.shutdown(socket.SHUT_WR)
            return bytes(step(tls.read, 1000))

    assert (await asyncio.to_thread(talk)).startswith(b"250 2.0.0 ")
    assert len(server.accepted) == 1


async def test_commands_are_answered_if_close_notify_comes_in_the_same_segment(
    server: ServerRig, shop: CertificateFolder
) -> None:
    peer = Handshaker(await server.connect(), shop.client())
    await peer.client.greet()
    assert await peer.client.ask(b"STARTTLS") == 220
    await peer.client.say(await peer.last_flight())
    for piece in (b"EHLO client.example\r\n", FROM, b"\r\nRCPT TO:<c@d.example>\r\nDATA\r\n", b"\r\nHi\r\n.\r\n"):
        peer.tls.write(piece)
    with pytest.raises(ssl.SSLWantReadError):
        peer.tls.unwrap()
    await peer.client.say(peer.outgoing.read() + b"ignored")
    await peer.next_flight(b"queued as")
    await peer.client.hear_all()
    assert server.accepted[0][1].endswith(b"\r\nHi\r\n")


async def test_the_closing_reply_is_sent_inside_tls(server: ServerRig, shop: CertificateFolder) -> None:
    client = await secured(server, shop)
    await client.greet()
    draining = asyncio.create_task(server.smtp.drain(HOUR_S))
    assert (await client.hear_all()).startswith(b"421 4.3.2 ")
    client.writer.close()
    await asyncio.wait_for(draining, LIMIT_S)


async def test_a_slow_handshake_in_pieces(server: ServerRig, shop: CertificateFolder) -> None:
    host, port = server.smtp.addresses[1]
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = shop.client().wrap_bio(incoming, outgoing, server_hostname=NAME)
    client = await server.connect(listener=1)
    assert (host, port) == client.writer.get_extra_info("peername")
    greeting = b""
    while not greeting:
        try:
            if tls.version() is None or not greeting:
                tls.do_handshake()
            greeting = tls.read(1000)
        except ssl.SSLWantReadError:
            for byte in outgoing.read():
                await client.say(bytes([byte]))
                await asyncio.sleep(0)
            async with asyncio.timeout(LIMIT_S):
                incoming.write(await client.reader.read(65536))
    assert greeting.startswith(b"220 mx.test ")


class WatchedServer:
    """A server with implicit TLS that records where each handshake step runs. Only those steps take time."""

    def __init__(self, rig: ServerRig, step_s: float = 0.0) -> None:
        assert rig.smtp.host.tls is not None
        self.rig = rig
        self.context = rig.smtp.host.tls._context
        places: list[str] = []
        self.places = places
        rig.smtp.host.turns.start(asyncio.get_running_loop(), lambda: places.count("loop") * step_s)

        class Watched(ssl.SSLObject):
            def do_handshake(self) -> None:
                places.append("loop" if threading.current_thread() is threading.main_thread() else "thread")
                super().do_handshake()

        self.context.sslobject_class = Watched


class Handshaker:
    """A client whose test decides how and when its records are sent."""

    def __init__(self, client: Client, context: ssl.SSLContext) -> None:
        self.client = client
        self._incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = context.wrap_bio(self._incoming, self.outgoing, server_hostname=NAME)
        self.heard = b""

    async def next_flight(self, until_heard: bytes = b"220 ") -> bytes:
        """Read until there are records to send, and return them; b"" once the server has said `until_heard`."""
        while until_heard not in self.heard:
            try:
                self.heard += self.tls.read(1000)
            except ssl.SSLWantReadError:
                if flight := self.outgoing.read():
                    return flight
                async with asyncio.timeout(LIMIT_S):
                    records = await self.client.reader.read(65536)
                assert records, "the server has closed the connection"
                self._incoming.write(records)
        return b""

    async def last_flight(self) -> bytes:
        """Send the ClientHello of TLS 1.3, and return the Finished."""
        await self.client.say(await self.next_flight())
        return await self.next_flight()


@pytest.fixture
async def implicit(start_server: StartServer, shop: CertificateFolder) -> ServerRig:
    return await start_server(certificates=shop.read(shop.files(NAME)), listen=["submissions=127.0.0.1:0"])


@pytest.mark.parametrize(
    ("kind", "is_cut", "places"),
    [
        ("TLS 1.3", False, "thread loop"),
        ("TLS 1.3", True, "thread thread loop thread"),
        ("TLS 1.2", False, "thread thread"),
        ("TLS 1.2", True, "thread thread thread thread"),
        ("a second hello", False, "thread thread loop"),
        ("a second hello", True, "thread thread thread thread loop thread"),
        ("a client's certificate", False, "thread thread"),
    ],
)
async def test_only_one_step_after_our_signature_runs_on_the_loop(
    implicit: ServerRig, shop: CertificateFolder, kind: str, is_cut: bool, places: str
) -> None:
    """The client decides which step signs: by its segments, its version, and a key share that we do not take."""
    server, context = WatchedServer(implicit), shop.client()
    if kind == "TLS 1.2":
        context.maximum_version = ssl.TLSVersion.TLSv1_2
    elif kind == "a second hello":
        server.context.set_ecdh_curve("secp521r1")
    elif kind == "a client's certificate":  # as the admin API may ask for; its chain can take long to check
        server.context.sni_callback = None
        server.context.verify_mode = ssl.CERT_OPTIONAL
    peer = Handshaker(await implicit.connect(), context)
    while flight := await peer.next_flight():
        if is_cut:
            steps = len(server.places)
            await peer.client.say(flight[:10])
            await until(lambda steps=steps: len(server.places) > steps)
        await peer.client.say(flight[10:] if is_cut else flight)
    assert server.places == places.split()


@pytest.mark.parametrize(("count", "place"), [(1, "loop"), (LAST_FLIGHT_BYTES_MAX // 6, "thread")])
async def test_a_long_last_flight_goes_to_a_thread_and_commands_in_either_are_answered(
    implicit: ServerRig, shop: CertificateFolder, count: int, place: str
) -> None:
    server, peer = WatchedServer(implicit), Handshaker(await implicit.connect(), shop.client())
    finished = await peer.last_flight()
    peer.tls.write(b"EHLO client.example\r\n" + b"NOOP\r\n" * count)
    await peer.client.say(finished + peer.outgoing.read())
    peer.client.writer.write_eof()
    await peer.next_flight(b"250 HELP")
    assert peer.heard.startswith(b"220 ")
    assert server.places == ["thread", place]


async def test_a_last_step_goes_to_a_thread_when_others_have_used_up_the_pass(
    implicit: ServerRig, shop: CertificateFolder
) -> None:
    server = WatchedServer(implicit, step_s=PASS_S)
    peers = [Handshaker(await implicit.connect(), shop.client()) for _ in range(3)]
    flights = [await peer.last_flight() for peer in peers]
    for peer, finished in zip(peers, flights, strict=True):
        peer.client.writer.write(finished)
    for peer in peers:
        assert await peer.next_flight() == b""
    assert server.places[3:] == ["loop", "thread", "thread"]


async def test_a_wrong_finished_ends_the_connection(implicit: ServerRig, shop: CertificateFolder) -> None:
    server, peer = WatchedServer(implicit), Handshaker(await implicit.connect(), shop.client())
    finished = await peer.last_flight()
    await peer.client.say(finished[:-1] + bytes([finished[-1] ^ 1]))
    await peer.client.hear_all()
    assert server.places == ["thread", "loop"]
    assert (implicit.smtp.statistics.tls_failures, sum(implicit.smtp.statistics.tls_sessions.values())) == (1, 0)


async def test_mail_over_tls_is_whole_when_every_step_uses_up_the_pass(
    server: ServerRig, shop: CertificateFolder
) -> None:
    ticks = itertools.count()
    server.smtp.host.turns.start(asyncio.get_running_loop(), lambda: next(ticks) * PASS_S)
    client = await server.connect()
    await client.greet()
    await client.say(b"NOOP\r\nSTARTTLS\r\nEHLO evil.example\r\n")
    assert [(await client.hear())[:3] for _ in range(2)] == [b"250", b"220"]
    await client.writer.start_tls(shop.client(), server_hostname=NAME)
    assert await client.ask(b"RCPT TO:<c@d>") == 503
    assert await client.ask(b"EHLO client.example") == 250
    content = b"Subject: x\r\n\r\n" + b"".join(b"line %d\r\n" % number for number in range(30_000))
    await send(client, content)
    assert server.accepted[0][1].endswith(content)
    assert await client.ask(b"QUIT") == 221


async def test_a_renewal_loads_no_certificate_but_the_one_that_is_asked_for(
    start_server: StartServer, shop: CertificateFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = [shop.files(f"mail{number}.test") for number in range(10)]
    server = await start_server(certificates=shop.read(*files), listen=["submissions=127.0.0.1:0"])
    await server.connect(ssl=shop.client(), server_hostname="mail3.test")
    files[7] = shop.files("mail7.test")
    renewed = shop.read(*files)
    loaded = []
    monkeypatch.setattr(tls_server, "load_pem", lambda context, pem: loaded.append(pem) or load_pem(context, pem))
    server.smtp.configure(server.settings, certificates=renewed)
    assert loaded == []
    for number in (0, 3, 7, 7):
        client = await server.connect(ssl=shop.client(), server_hostname=f"mail{number}.test")
        shown = client.writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        assert hashlib.sha256(shown).hexdigest() == renewed.shown[number].fingerprint
    assert loaded == [renewed.shown[7].pem]


async def test_clients_in_the_handshake_count_and_may_leave(server: ServerRig) -> None:
    silent = [await server.connect(listener=1) for _ in range(3)]
    await until(lambda: server.smtp.statistics.connections == 3)
    for number, client in enumerate(silent):
        if number:
            await client.say(b"\x16\x03\x01\x00")
        client.vanish(reset=number == 2)
    await until(lambda: server.smtp.statistics.connections == 0)


async def test_a_pending_handshake_does_not_delay_shutdown(server: ServerRig, shop: CertificateFolder) -> None:
    at_once, asked = await server.connect(listener=1), await server.connect()
    await asked.greet()
    assert await asked.ask(b"STARTTLS") == 220
    await until(lambda: server.smtp.statistics.connections == 2)
    async with asyncio.timeout(LIMIT_S):
        await server.smtp.drain(HOUR_S)
    assert await at_once.hear_all() == await asked.hear_all() == b""


async def test_a_client_that_is_silent_in_the_handshake_is_disconnected(
    start_server: StartServer, shop: CertificateFolder
) -> None:
    clock = Clock()
    server = await start_server(certificates=shop.read(shop.files(NAME)), listen=["submissions=127.0.0.1:0"])
    client = await server.connect()
    await client.say(b"\x16")
    await until(lambda: server.smtp.statistics.connections == 1)
    await turns()
    clock.skip(tls_server.HANDSHAKE_S + 1)
    assert await client.hear_all() == b""
    assert server.smtp.statistics.tls_failures == 1


async def test_too_many_connections_cost_no_handshake(
    start_server: StartServer, shop: CertificateFolder, engine: None
) -> None:
    server = await start_server(
        certificates=shop.read(shop.files(NAME)), listen=["submissions=127.0.0.1:0"], max_connections=1
    )
    first = await server.connect(ssl=shop.client(), server_hostname=NAME)
    await first.greet()
    second = await server.connect()
    assert await second.hear_all() == b""
    assert server.smtp.statistics.connections_denied == {"total": 1}


async def test_the_proxy_header_precedes_tls(start_server: StartServer, shop: CertificateFolder, engine: None) -> None:
    server = await start_server(
        certificates=shop.read(shop.files(NAME)),
        listen=["submissions=127.0.0.1:0"],
        proxy_protocol=["127.0.0.0/8"],
        hide_client_address=False,
        people=People(),
    )
    client = await server.connect()
    await client.say(b"PROXY TCP4 192.0.2.7 192.0.2.1 51000 465\r\n")
    await client.writer.start_tls(shop.client(), server_hostname=NAME)
    await log_in(client)
    await send(client)
    assert b"from client.example ([192.0.2.7])" in server.accepted[0][1]


async def test_each_name_has_its_certificate(start_server: StartServer, shop: CertificateFolder) -> None:
    rsa, ec = trustme.KeyType.RSA, trustme.KeyType.ECDSA
    certificates = shop.read(
        shop.files(NAME, kind=rsa), shop.files("mail.example", "*.example"), shop.files(NAME, "smtp.test", kind=ec)
    )
    server = await start_server(certificates=certificates, listen=["submissions=127.0.0.1:0"])

    async def names(wanted: str, ciphers: str = "") -> set[str]:
        context = shop.client()
        context.check_hostname = False
        if ciphers:
            context.maximum_version = ssl.TLSVersion.TLSv1_2
            context.set_ciphers(ciphers)
        client = await server.connect(ssl=context, server_hostname=wanted)
        shown = client.writer.get_extra_info("ssl_object").getpeercert()
        return {name for _, name in shown["subjectAltName"]}

    assert await names("mail.example") == await names("other.EXAMPLE") == {"mail.example", "*.example"}
    assert await names("smtp.test") == {NAME, "smtp.test"}
    assert await names("unknown.test", "ECDHE-RSA-AES256-GCM-SHA384") == {NAME}
    assert await names(NAME, "ECDHE-ECDSA-AES256-GCM-SHA384") == {NAME, "smtp.test"}
    assert await names("a.b.example", "ECDHE-RSA-AES256-GCM-SHA384") == {NAME}


async def test_new_certificates_are_for_new_sessions(start_server: StartServer, shop: CertificateFolder) -> None:
    server = await start_server(certificates=shop.read(shop.files(NAME)), listen=["submissions=127.0.0.1:0"])
    before = await server.connect(ssl=shop.client(), server_hostname=NAME)
    await before.greet()
    server.smtp.configure(server.settings, certificates=shop.read(shop.files("new.test")))
    after = await server.connect(ssl=shop.client(), server_hostname="new.test")
    await after.greet()
    assert await before.ask(b"NOOP") == 250


@pytest.mark.filterwarnings("ignore:ssl.TLSVersion")
async def test_old_tls_versions_need_the_setting(
    start_server: StartServer, shop: CertificateFolder, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    files = shop.files(NAME, kind=trustme.KeyType.RSA)
    old = shop.client()
    old.minimum_version, old.maximum_version = ssl.TLSVersion.TLSv1, ssl.TLSVersion.TLSv1
    old.set_ciphers(OLD_CIPHERS)
    today = await start_server(certificates=shop.read(files), listen=["submissions=127.0.0.1:0"])
    with pytest.raises((ssl.SSLError, ConnectionError)):
        await today.connect(ssl=old, server_hostname=NAME)
    await until(lambda: "tls.min_version" in caplog.text, "the log names the setting")
    kind = await start_server(certificates=shop.read(files, min_version="1.0"), listen=["submissions=127.0.0.1:0"])
    await (await kind.connect(ssl=old, server_hostname=NAME)).greet()
    assert kind.smtp.statistics.tls_sessions == {"TLSv1": 1}


async def test_a_node_that_is_cut_off_turns_new_clients_away_on_each_listener(
    server: ServerRig, shop: CertificateFolder
) -> None:
    earlier = await server.connect()
    await earlier.greet()
    server.is_ready, server.is_cut_off = False, True
    for client in (await server.connect(), await server.connect(listener=1, ssl=shop.client(), server_hostname=NAME)):
        assert (await client.hear_all()).startswith(b"421 4.3.0 mx.test Error: this node reaches no leader")
    assert server.smtp.statistics.connections_denied == {"cut-off": 2}
    assert await earlier.ask(b"MAIL FROM:<a@b>") == 451
    server.is_ready, server.is_cut_off = True, False
    assert await earlier.ask(b"MAIL FROM:<a@b>") == 250
    await (await server.connect()).greet()


async def test_a_banned_client_reads_its_421_inside_tls(
    start_server: StartServer, shop: CertificateFolder, engine: None
) -> None:
    people = People()
    people.banned.add("127.0.0.1")
    certificates = shop.read(shop.files(NAME))
    server = await start_server(certificates=certificates, listen=["submissions=127.0.0.1:0"], people=people)
    client = await server.connect(ssl=shop.client(), server_hostname=NAME)
    assert await client.hear_all() == b"421 4.7.0 mx.test Error: too many failed logins, come back later\r\n"
    assert server.smtp.statistics.connections_denied == {"banned": 1}
    await until(lambda: server.smtp.statistics.connections == 0)
    silent = await server.connect()
    await until(lambda: server.smtp.statistics.connections == 1, "its handshake counts towards the limits")
    await server.smtp.drain(HOUR_S)
    assert await silent.hear_all() == b""


def client_hello(shop: CertificateFolder, name: str) -> bytes:
    records = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        shop.client().wrap_bio(ssl.MemoryBIO(), records, server_hostname=name).do_handshake()
    return records.read()


@pytest.mark.parametrize("names", [[NAME], [NAME, "other.test"]])
@pytest.mark.parametrize("cut", [1, 4, 100])
async def test_a_server_name_beyond_ascii_is_answered_like_an_unknown_one(
    server: ServerRig, shop: CertificateFolder, cut: int, names: list[str]
) -> None:
    server.smtp.configure(server.smtp.settings, certificates=shop.read(*map(shop.files, names)))
    hello = client_hello(shop, "buecher.test").replace(b"buecher", "bücher".encode())
    client = await server.connect(listener=1)
    await client.say(hello[:cut])
    await turns()
    await client.say(hello[cut:])
    async with asyncio.timeout(LIMIT_S):
        answer = await client.reader.readexactly(6)
    assert (answer[0], answer[5]) == (22, 2), "a handshake record with a ServerHello, and no alert"


async def test_a_handshake_on_a_starttls_port_is_logged_as_one(
    server: ServerRig, shop: CertificateFolder, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    client = await server.connect()
    await client.say(client_hello(shop, NAME))
    await client.hear_all()
    assert "TLS handshake instead of a command" in caplog.text
    assert "bare CR" not in caplog.text
