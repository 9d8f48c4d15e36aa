"""The host name of a client: a milter gets it only if the name also has the client's address."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest
from msgspec.structs import replace

from smtpraft.dns.resolver import Found, Kind, Resolver
from smtpraft.filters.milter import ClientNames, Milter
from tests.rig.servers.milter import CLIENT, ScriptedMilter

POINTERS = {
    "192.0.2.1": ("forged.example", "mail.example"),
    "192.0.2.2": ("forged.example",),
    "192.0.2.3": ("bad name.example", "192.0.2.3"),
    "192.0.2.4": ("a.example", "b.example", "c.example", "fourth.example"),
    "2001:db8::1": ("six.example",),
}
ADDRESSES = {
    "forged.example": "192.0.2.99",
    "mail.example": "192.0.2.1",
    "bad name.example": "192.0.2.3",
    "192.0.2.3": "192.0.2.3",
    "fourth.example": "192.0.2.4",
    "six.example": "2001:db8:0::1",
}
SILENT = "192.0.2.5"


class TableResolver(Resolver):
    async def pointers(self, address: str) -> Found[str]:
        if address == SILENT:
            await asyncio.Event().wait()
        return Found(Kind.FOUND, POINTERS[address]) if address in POINTERS else Found(Kind.FAILED)

    async def addresses(self, host: str, *, ipv6: bool) -> Found[str]:
        address = ADDRESSES.get(host, "")
        return Found(Kind.FOUND, (address,)) if address and (":" in address) == ipv6 else Found(Kind.NO_DATA)


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("address", "name"),
    [
        ("192.0.2.1", "mail.example"),
        ("2001:db8::1", "six.example"),
        ("127.0.0.1", "localhost"),
        *((f"192.0.2.{number}", "") for number in (2, 3, 4, 6)),
        (SILENT, ""),
    ],
)
async def test_only_a_confirmed_name_counts_and_no_name_server_uses_up_the_step(address: str, name: str) -> None:
    async with asyncio.timeout(1):
        assert await ClientNames(TableResolver(), step_timeout_s=1).find(address) == name


@pytest.mark.parametrize(("user", "shown"), [("", "mail.example"), ("ann@example.org", "[192.0.2.1]")])
async def test_the_milter_gets_the_name_of_a_client_that_has_not_logged_in(user: str, shown: str) -> None:
    milter, client = ScriptedMilter(), replace(CLIENT, address="192.0.2.1", user=user)
    async with milter.listening() as address:
        with closing(Milter(address, ClientNames(TableResolver(), 30)).open(client, lambda: None)) as session:
            await session.connect()
    assert milter.data("C")[0].startswith(shown.encode() + b"\0")
    assert milter.macros("C")["_"] == f"{'unknown' if user else shown} [192.0.2.1]"
