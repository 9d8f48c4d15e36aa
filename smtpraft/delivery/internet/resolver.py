"""What DNS says, as mail needs it: records, the certainty that there are none, or no answer now.

    FOUND      records                            kept for their TTL, five minutes to an hour
    NO_DATA    the name has none of that type     the same
    NO_NAME    there is no such name              the same, but for a minute at least
    FAILED     nobody could say (SERVFAIL, REFUSED, silence, a wrong signature)     kept for half a minute

Who takes FAILED for "there is none" bounces good mail, or sends it past a policy.

An answer is `secure` if a validating resolver vouches for it (the AD bit) and nobody on the way could have set the bit.

The usual answer is read by `message`; whatever is more, such as one that needs TCP or another server, by dnspython.
"""

from __future__ import annotations

import asyncio
import enum
import ipaddress
import logging
import os
import secrets
import socket
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from typing import Any, Final, Generic, NamedTuple, Protocol, TypeVar

import dns.asyncresolver
import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rdatatype
import dns.resolver

from smtpraft.cluster.network.addresses import is_loopback
from smtpraft.config import parse_nameserver
from smtpraft.delivery.internet import message
from smtpraft.delivery.tls.demand import Tlsa

log = logging.getLogger(__name__)

KEPT_S_MIN: Final = 300.0
"""Whose TTL is shorter moves often; mail that finds nobody at an old address is tried again."""
KEPT_S_MAX: Final = 3600.0
NO_NAME_KEPT_S_MIN: Final = 60.0  # its mail is returned: who has just got a domain should not wait for long
FAILURE_KEPT_S: Final = 30.0
KEPT_MAX: Final = 50_000  # answers; strangers choose the names
LIFETIME_S: Final = 10.0  # for an answer, all servers and repetitions together
SERVER_TIMEOUT_S: Final = 3.0
PATIENCE_S: Final = (1.0, 2.0, 4.0)  # for an answer to a question, and to its repetitions
QUESTIONS_MAX: Final = 200  # at a time
RESOLV_CONF: Final = "/etc/resolv.conf"
LOOK_EVERY_S: Final = 60.0  # at that file

Record = TypeVar("Record")


class Kind(enum.Enum):
    FOUND = "found"
    NO_DATA = "no data"
    NO_NAME = "no such name"
    FAILED = "failed"


class Exchanger(NamedTuple):
    """An MX record. `host` has no final dot; it is "" for the root, which says that a domain takes no mail."""

    preference: int
    host: str


@dataclass(frozen=True, slots=True)
class Found(Generic[Record]):
    """An answer."""

    kind: Kind
    records: tuple[Record, ...] = ()
    secure: bool = False
    name: str = ""
    """Where the records stand, after all CNAMEs."""
    reason: str = ""
    """FAILED: in words."""


class Dns(Protocol):
    """What the planning of a delivery asks."""

    async def exchangers(self, domain: str) -> Found[Exchanger]: ...
    async def addresses(self, host: str, *, ipv6: bool) -> Found[str]: ...
    async def tlsa(self, host: str, port: int) -> Found[Tlsa]: ...
    async def texts(self, name: str) -> Found[str]: ...


class Resolver:
    """One for a node; loop thread only."""

    def __init__(self, nameservers: Sequence[str] = (), *, dnssec: str = "auto") -> None:
        """Ask `nameservers`, addresses with or without a port; none: those of /etc/resolv.conf, whenever it changes.

        `dnssec`: whether their word on signatures counts: "on", "off" or "auto", if all are on this machine.
        """
        self._nameservers = tuple(map(parse_nameserver, nameservers))
        self._dnssec = dnssec
        self._resolver: dns.asyncresolver.Resolver | None = None
        self._trusted = False
        self._conf_seen: tuple[int, int] | None = None
        self._look_at = 0.0
        self._kept: dict[tuple[str, str], tuple[float, Found[Any]]] = {}
        self._asking: dict[tuple[str, str], asyncio.Task[Found[Any]]] = {}
        self._room = asyncio.Semaphore(QUESTIONS_MAX)

    async def exchangers(self, domain: str) -> Found[Exchanger]:
        """Return the MX records of `domain`."""
        return await self._ask(domain, "MX", lambda data: Exchanger(*message.exchanger(data)))

    async def addresses(self, host: str, *, ipv6: bool) -> Found[str]:
        """Return the addresses of `host` in one family."""
        return await self._ask(host, "AAAA" if ipv6 else "A", message.address)

    async def tlsa(self, host: str, port: int) -> Found[Tlsa]:
        """Return what certificates the server at a port of `host` may show (RFC 6698)."""
        return await self._ask(f"_{port}._tcp.{host}", "TLSA", lambda data: Tlsa(data[0], data[1], data[2], data[3:]))

    async def texts(self, name: str) -> Found[str]:
        """Return the TXT records of `name`, the pieces of each joined."""
        return await self._ask(name, "TXT", message.text)

    async def pointers(self, address: str) -> Found[str]:
        """Return the names that an IP address has (PTR)."""
        return await self._ask(ipaddress.ip_address(address).reverse_pointer, "PTR", message.pointer)

    async def _ask(self, name: str, type: str, read: Callable[[bytes], Record]) -> Found[Record]:
        loop = asyncio.get_running_loop()
        key = (name.lower(), type)
        kept = self._kept.get(key)
        if kept is not None and loop.time() < kept[0]:
            return kept[1]
        task = self._asking.get(key)
        if task is None:  # all who ask at once get one answer, whoever of them leaves
            task = self._asking[key] = loop.create_task(self._answer(key, self._question(*key, read)))
        return await asyncio.shield(task)

    async def _answer(
        self, key: tuple[str, str], question: Coroutine[None, None, tuple[Found[Record], float]]
    ) -> Found[Record]:
        try:
            async with self._room:
                found, kept_s = await question
        finally:
            question.close()
            del self._asking[key]
        self._kept.pop(key, None)
        if len(self._kept) >= KEPT_MAX:
            del self._kept[next(iter(self._kept))]
        self._kept[key] = (asyncio.get_running_loop().time() + kept_s, found)
        return found

    async def _question(self, name: str, type: str, read: Callable[[bytes], Record]) -> tuple[Found[Record], float]:
        """Return an answer, and for how many seconds it counts."""
        if absolute(name) is None:
            return Found(Kind.NO_NAME, name=name), KEPT_S_MAX
        try:
            answer = await self._answer_of(name, type)
            records = tuple(map(read, answer.records))
        except (dns.exception.DNSException, OSError, ValueError) as error:
            reason = _clean(str(error) or error.__class__.__name__)
            log.info("no answer from DNS name=%r type=%s reason=%r", name, type, reason)
            return Found(Kind.FAILED, name=name, reason=reason), FAILURE_KEPT_S
        no_name = answer.code == message.NO_NAME
        kept_s = float(min(max(answer.ttl_s, NO_NAME_KEPT_S_MIN if no_name else KEPT_S_MIN), KEPT_S_MAX))
        kind = Kind.NO_NAME if no_name else Kind.FOUND if records else Kind.NO_DATA
        return Found(kind, records, self._trusted and answer.authentic, answer.name), kept_s

    async def _answer_of(self, name: str, type: str) -> message.DnsAnswer:
        """Return what a name server says: the first, if it answers at once and in a few words, else any.

        Raises:
            dns.exception.DNSException, OSError, ValueError: none says anything of use.
        """
        resolver = self._servers()
        first, *others = map(str, resolver.nameservers)
        port = resolver.nameserver_ports.get(first, resolver.port)
        failure = f"{first} does not answer"
        for patience_s in PATIENCE_S[:1] if others else PATIENCE_S:
            try:
                async with asyncio.timeout(patience_s):
                    answer = await _ask_one(first, port, name, type)
            except TimeoutError:
                continue  # questions get lost, and name servers drop them when there are many
            except (message.Odd, OSError):
                return await _ask_all(resolver, name, type)
            if answer.code in (message.NO_ERROR, message.NO_NAME):
                return answer
            failure = f"{first} answers {dns.rcode.to_text(dns.rcode.Rcode(answer.code))}"
            break
        if others:
            return await _ask_all(resolver, name, type)
        raise OSError(failure)

    def _servers(self) -> dns.asyncresolver.Resolver:
        """Return whom to ask.

        Raises:
            dns.resolver.NoResolverConfiguration: /etc/resolv.conf names nobody.
        """
        now = asyncio.get_running_loop().time()
        if self._resolver is not None and (self._nameservers or now < self._look_at):
            return self._resolver
        self._look_at = now + LOOK_EVERY_S
        seen = _stamp(RESOLV_CONF)
        if self._resolver is not None and seen == self._conf_seen:
            return self._resolver
        self._conf_seen = seen
        resolver = dns.asyncresolver.Resolver(configure=not self._nameservers)
        if self._nameservers:
            resolver.nameservers = [host for host, _ in self._nameservers]
            resolver.nameserver_ports = dict(self._nameservers)
        resolver.timeout = SERVER_TIMEOUT_S
        resolver.use_edns(0, dns.flags.DO, 1232)
        resolver.flags = dns.flags.RD | dns.flags.AD
        local = all(is_loopback(str(server)) for server in resolver.nameservers)
        self._trusted = self._dnssec == "on" or (self._dnssec == "auto" and local)
        self._resolver = resolver
        return resolver


def absolute(name: str) -> dns.name.Name | None:
    """Return a domain in A-labels as DNS writes it; None if no domain can be called so."""
    try:
        return dns.name.Name([*(label.encode("ascii") for label in name.removesuffix(".").split(".")), b""])
    except (dns.exception.DNSException, UnicodeError):
        return None


async def _ask_one(server: str, port: int, name: str, type: str) -> message.DnsAnswer:
    """Ask a name server from a port that nobody knows before (RFC 5452).

    Raises:
        message.Odd: the answer is to be asked for otherwise.
        OSError: nobody is there.
    """
    loop = asyncio.get_running_loop()
    id = secrets.randbelow(1 << 16)
    with socket.socket(socket.AF_INET6 if ":" in server else socket.AF_INET, socket.SOCK_DGRAM) as link:
        link.setblocking(False)
        link.connect((server, port))  # only it can answer
        link.send(message.question(id, name, type))
        while True:
            data = await loop.sock_recv(link, message.PAYLOAD_BYTES)
            if data[:2] == id.to_bytes(2, "big"):
                return message.read(data, id, name, type)


async def _ask_all(resolver: dns.asyncresolver.Resolver, name: str, type: str) -> message.DnsAnswer:
    """Ask all name servers, by TCP too, until one has an answer.

    Raises:
        dns.exception.DNSException: none has.
    """
    question = absolute(name)
    assert question is not None
    try:
        found = await resolver.resolve(question, type, raise_on_no_answer=False, search=False, lifetime=LIFETIME_S)
    except dns.resolver.NXDOMAIN as error:
        untyped: Any = error
        return message.DnsAnswer(message.NO_NAME, False, name, (), _denied_s(untyped.response(question)))
    authentic = bool(found.response.flags & dns.flags.AD)
    place = found.canonical_name.to_text(omit_final_dot=True).lower()
    if found.rrset is None:
        return message.DnsAnswer(message.NO_ERROR, authentic, place, (), _denied_s(found.response))
    records = tuple(record.to_wire() or b"" for record in found.rrset)
    return message.DnsAnswer(message.NO_ERROR, authentic, place, records, int(found.chaining_result.minimum_ttl))


def _denied_s(response: dns.message.Message) -> int:
    """Return for how long a denial counts (RFC 2308 §5); -1 if it does not say."""
    for record in response.authority:
        if record.rdtype == dns.rdatatype.SOA:
            return int(min(record.ttl, record[0].minimum))
    return -1


def _stamp(path: str) -> tuple[int, int] | None:
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_mtime_ns, found.st_ino


def _clean(text: str) -> str:
    return " ".join(text.split())
