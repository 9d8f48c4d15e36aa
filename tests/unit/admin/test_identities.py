"""Each node knows the names of the others, and keeps them while these are silent."""

from __future__ import annotations

import asyncio

from smtpraft.admin.identities import KEYS_BYTES_MAX, Identities, fingerprints
from smtpraft.cluster.network.rpc import ANSWER_BYTES_MAX, Arguments
from smtpraft.types import NodeId


class Members:
    """What each of them answers."""

    def __init__(self, **answers: object | None) -> None:
        self.answers = answers

    def members(self) -> list[dict[str, object]]:
        return []

    async def ask_members(
        self, operation: str, arguments: Arguments, *, timeout_s: float
    ) -> dict[NodeId, object | None]:
        return {NodeId(node): answer for node, answer in self.answers.items()}


def test_a_name_is_known_until_its_node_leaves_the_cluster() -> None:
    members = Members(a={"hostname": "a.example"}, b={"hostname": "b.example"}, old=None)
    identities = Identities(members, hostname=lambda: "a.example", keys=dict)
    asyncio.run(identities._ask({}))
    assert set(identities.names()) == {"a.example", "b.example"}
    members.answers["b"] = None
    asyncio.run(identities._ask({}))
    assert set(identities.names()) == {"a.example", "b.example"}
    del members.answers["b"]
    asyncio.run(identities._ask({}))
    assert set(identities.names()) == {"a.example"}


def test_any_number_of_keys_fits_into_an_answer() -> None:
    """And one that is different shows, wherever it is."""
    records = {f"s1._domainkey.{number:05}.example": f"p={number}" for number in range(5000)}
    facts = fingerprints(records)
    assert 100 < len(facts["keys"]) < 5000
    assert sum(len(name) + 20 for name in facts["keys"]) < KEYS_BYTES_MAX < ANSWER_BYTES_MAX
    assert fingerprints(records | {"s1._domainkey.04999.example": "p=other"})["digest"] != facts["digest"]
