"""The server side of TLS: certificate selection and the handshake.

A client gets a certificate for the host name that it sends (SNI), with an EC or RSA key as it supports. A client that
sends no name or an unknown one gets the first certificate: mail servers send arbitrary names, and an alert would lose
their mail.
"""

import asyncio
import ssl
import warnings
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Final, cast

from smtpraft.protocols.tls.certificate import is_for
from smtpraft.protocols.tls.certificates import Certificates, ServerCertificate
from smtpraft.protocols.tls.hello import has_encrypted_record, is_partial_record, server_name
from smtpraft.protocols.tls.layer import OLD_CIPHERS, TlsLayer, shared_buffer
from smtpraft.protocols.tls.threads import HandshakeThreads
from smtpraft.runtime.keyfiles.pem import load_pem
from smtpraft.runtime.turns import LoopBudget

HANDSHAKE_S: Final = 30.0
LAST_FLIGHT_BYTES_MAX: Final = 1024  # a client's Finished has 80 bytes, and its first command may come with it
VERSIONS: Final = {
    "1.0": ssl.TLSVersion.TLSv1,
    "1.1": ssl.TLSVersion.TLSv1_1,
    "1.2": ssl.TLSVersion.TLSv1_2,
    "1.3": ssl.TLSVersion.TLSv1_3,
}
OLD: Final = ("1.0", "1.1")

Agreed = Callable[["ServerLayer", Exception | None], None]
_Choice = tuple[tuple[ServerCertificate, ...], str]  # the key of a cached context: certificates, minimum version


class TlsServer:
    """The TLS contexts and handshake threads that all listeners of a process share."""

    def __init__(self, certificates: Certificates) -> None:
        """Set up the default context.

        Raises:
            ssl.SSLError: a certificate cannot be used.
        """
        self._threads = HandshakeThreads("smtp-tls")
        self._buffer = shared_buffer()
        self._contexts: dict[_Choice, ssl.SSLContext] = {}
        self.use(certificates)

    def use(self, certificates: Certificates) -> None:
        """Present `certificates` from now on. Takes time linear in the number of their names.

        Loading a key takes milliseconds, so only the default context is made here. The others are made on a handshake
        thread when a client first asks for them; `read_certificates` has tried each one.

        Raises:
            ssl.SSLError: the first cannot be used; nothing has changed.
        """
        shown, min_version = certificates.shown, certificates.min_version
        places: dict[str, list[int]] = {}
        for place, each in enumerate(shown):
            for name in each.names:
                places.setdefault(name.lower(), []).append(place)
        current = set(shown)
        contexts = {key: made for key, made in self._contexts.copy().items() if current.issuperset(key[0])}

        def choice_for(names: Sequence[str]) -> _Choice:
            first = names[0].lower()
            candidates = sorted({*places.get(first, ()), *places.get(_wildcard(first), ())})
            return _for_all([shown[place] for place in candidates], names) or (shown[0],), min_version

        def context_for(names: Sequence[str]) -> ssl.SSLContext:
            key = choice_for(names)
            if key not in contexts:
                contexts[key] = _make_context(*key)
            return contexts[key]

        default = context_for(shown[0].names or [""])
        by_name: dict[str, ssl.SSLContext] = {}  # only names of our certificates: clients cannot make it grow

        def choose(connection: ssl.SSLObject, asked: str | None, _: ssl.SSLContext) -> None:
            name = (asked or "").lower()
            if name not in places:
                name = _wildcard(name)
            if name in places:
                if name not in by_name:
                    by_name[name] = context_for([name])
                if by_name[name] is not connection.context:
                    connection.context = by_name[name]

        self._context, self._contexts = default, contexts
        self._without_sni: Callable[[], ssl.SSLContext] | None = None
        default.sni_callback = None
        if len({frozenset(each.names) for each in shown}) > 1:  # otherwise every name leads to the default
            default.sni_callback = choose
            self._without_sni = cache(partial(_make_context, *choice_for(shown[0].names or [""])))

    def layer(self, session: asyncio.BaseProtocol, agreed: Agreed, turns: LoopBudget) -> ServerLayer:
        """Return TLS for `session`. `agreed` is called when the handshake ends, unless we close the connection."""
        return ServerLayer(session, self._context, self._buffer, self._threads, agreed, turns, self._without_sni)

    def close(self) -> None:
        """Shut the handshake threads down, so that no further handshake starts."""
        self._threads.close()


def _for_all(shown: Sequence[ServerCertificate], names: Sequence[str]) -> tuple[ServerCertificate, ...]:
    """Return the first certificate of each key type that is valid for all of `names`."""
    found: dict[str, ServerCertificate] = {}
    for each in shown:
        if all(is_for(each.names, [name]) for name in names):
            found.setdefault(each.kind, each)
    return tuple(found.values())


def _wildcard(name: str) -> str:
    return f"*.{name.partition('.')[2]}"


def _make_context(shown: Sequence[ServerCertificate], min_version: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # the operator asked for the old version
        context.minimum_version = VERSIONS[min_version]
    if min_version in OLD:
        context.set_ciphers(OLD_CIPHERS)
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.num_tickets = 1  # one is enough for resumption
    for each in shown:
        load_pem(context, each.pem)
    return context


class ServerLayer(TlsLayer):
    """The TLS layer of one client connection, for implicit TLS or STARTTLS.

    In TLS 1.3, key exchange and signature are done once we have sent an encrypted record. Unless we have asked for a
    certificate, the client can then only send its Finished, and the step that checks it and issues a ticket is short.
    That step runs on the loop: once for each connection, and for `LAST_FLIGHT_BYTES_MAX` at most. In older versions the
    last step has the key exchange, and after a HelloRetryRequest the signature is still to come.

    The layer has no timer. Its session limits the time for the handshake: by `check_time`, or by a deadline of its own.
    """

    def __init__(
        self,
        session: asyncio.BaseProtocol,
        context: ssl.SSLContext,
        buffer: memoryview,
        threads: HandshakeThreads,
        agreed: Agreed,
        turns: LoopBudget,
        without_sni: Callable[[], ssl.SSLContext] | None = None,
    ) -> None:
        """If `context` has an SNI callback, `without_sni` returns a context with the same certificates and none."""
        wrap = partial(context.wrap_bio, server_side=True)
        super().__init__(asyncio.get_running_loop(), session, wrap, buffer, turns)
        self._threads = threads
        self._without_sni = without_sni
        self._hello: bytearray | None = bytearray()  # a copy of the client's first record, until it is complete
        self._awaits_finished = False
        self._on_agreed = agreed
        self._began_at = self._loop.time()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start implicit TLS. The session's greeting is held back until the handshake has finished."""
        self.take_over(cast(asyncio.Transport, transport))
        self._session.connection_made(self)

    def take_over(self, transport: asyncio.Transport) -> None:
        """Start the handshake on `transport`. The client's next byte must begin the handshake."""
        self.begin(transport, self._threads, self._handshake_ended)

    def check_time(self, now: float) -> None:
        """Fail a handshake that has lasted `HANDSHAKE_S`. `now` is the loop's time."""
        if now - self._began_at >= HANDSHAKE_S:
            self._report_handshake(TimeoutError("no handshake in time"))

    def _send_flight(self, records: bytes) -> None:
        super()._send_flight(records)
        self._awaits_finished = has_encrypted_record(records) and self.connection.context.verify_mode == ssl.CERT_NONE

    def _take_handshake(self, data: bytes | memoryview) -> None:
        is_last, self._awaits_finished = self._awaits_finished, False
        if is_last and len(data) <= LAST_FLIGHT_BYTES_MAX:
            self._incoming.write(data)
            self._work_briefly(self._turns)
            return
        if self._hello is not None and self._without_sni is not None:
            self._hello += data
            if not is_partial_record(self._hello):
                hello, self._hello = bytes(self._hello), None
                # The `ssl` module aborts the handshake if it cannot decode the name for an SNI callback. OpenSSL has
                # not seen the whole record yet, so it has sent nothing, and the handshake can start again.
                if not server_name(hello).isascii():
                    self._incoming = ssl.MemoryBIO()
                    self.connection = self._without_sni().wrap_bio(self._incoming, self._outgoing, server_side=True)
                    data = hello
        super()._take_handshake(data)

    def _handshake_ended(self, error: Exception | None) -> None:
        self._on_agreed(self, error)
        if error is not None:
            self._transport.close()  # the alert has been written
