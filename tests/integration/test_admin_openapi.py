"""Call every operation of the API on a node, and check status, media type and body against the generated description.

A response may not have a field that the description lacks. `tests/ops/test_api.py` sends generated requests as well.
"""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import aiohttp
import msgspec
import pytest
from jsonschema import Draft202012Validator

from smtpraft.admin.openapi import all_handlers, describe
from smtpraft.admin.overview import FACTS
from smtpraft.cluster.base.level import LEVEL
from smtpraft.cluster.base.queries import NO_ARGUMENTS
from smtpraft.spool.types import Envelope
from tests.members import QueryMember, QueryNetwork, always
from tests.waiting import LIMIT_S, until

from .test_admin_api import Bench
from .test_admin_site import daemon


def closed(schema: dict[str, Any]) -> dict[str, Any]:
    return schema | {"additionalProperties": False} if "properties" in schema and "type" in schema else schema


DESCRIPTION: Final = json.loads(describe(all_handlers()), object_hook=closed)
OPERATIONS: Final = [(method, path) for path, methods in DESCRIPTION["paths"].items() for method in methods]

ANN: Final = {"name": "ann@example.org"}
SALES: Final = {"name": "sales@example.org", "targets": ["ann@example.org"]}
DESTINATION: Final = {"destination": "smtp://127.0.0.1:1"}
MAKING: Final = (
    ("/v1/queue/flush", {"all": True, "piece": True}, 200),
    ("/v1/queue/hold", {"all": True}, 200),
    ("/v1/kv/{key}", {"value": "blue"}, 200),
    ("/v1/kv/{key}", {"value": "green", "revision": 0}, 409),
    ("/v1/users/add", ANN | {"password": "correct horse battery"}, 200),
    ("/v1/users/password", ANN | {"password": "another horse battery"}, 200),
    ("/v1/users/app-passwords/add", ANN | {"label": "phone"}, 200),
    ("/v1/users/grant", ANN | {"address": "@example.org"}, 200),
    ("/v1/users/disable", ANN, 200),
    ("/v1/users/import", {"name": "bert@example.org", "hash": "{PLAIN}secret", "dry_run": True}, 200),
    ("/v1/aliases/domains", {"domains": ["example.org"]}, 200),
    ("/v1/aliases/put", SALES, 200),
    ("/v1/aliases/add", SALES | {"targets": ["bert@y.example"]}, 200),
    ("/v1/destinations/suspend", DESTINATION | {"why": "repairs"}, 200),
    ("/v1/log/level", {"level": "info"}, 200),
)
UNMAKING: Final = (
    ("/v1/queue/release", {"ids": ["00000ZZZZ000"]}, 200),
    ("/v1/queue/delete", {"all": True}, 200),
    ("/v1/kv/{key}", {"delete": True}, 200),
    ("/v1/users/app-passwords/delete", ANN | {"label": "phone"}, 200),
    ("/v1/aliases/delete", {"name": SALES["name"]}, 200),
    ("/v1/users/revoke", ANN | {"address": "@example.org"}, 200),
    ("/v1/users/enable", ANN, 200),
    ("/v1/users/delete", ANN, 200),
    ("/v1/destinations/resume", DESTINATION, 200),
    ("/v1/bans/delete", {"network": "192.0.2.1"}, 200),
    ("/v1/bans/delete", {"network": "192.0.2.1"}, 404),
    ("/v1/members/promote", {"node": "nobody"}, 409),
    ("/v1/certificates/renew", {}, 409),
)


async def checked(session: aiohttp.ClientSession, method: str, path: str, message: str, body: object = None) -> int:
    """Send a request, check the response against the description, and return its status."""
    async with session.request(method, path.format(id=message, key="colour"), json=body) as answer:
        what = f"{method} {path} {body}: {answer.status} {answer.content_type}"
        responses = DESCRIPTION["paths"][path][method]["responses"]
        assert str(answer.status) in responses, what
        described = resolved(responses[str(answer.status)])["content"]
        assert answer.content_type in described, what
        if answer.content_type == "application/json":
            assert violations(described[answer.content_type]["schema"], await answer.json()) == [], what
        return answer.status


def violations(schema: dict[str, Any], value: object) -> list[str]:
    errors = Draft202012Validator(schema | {"components": DESCRIPTION["components"]}).iter_errors(value)
    return [f"{error.json_path}: {error.message}" for error in errors]


def resolved(part: dict[str, Any]) -> dict[str, Any]:
    if "$ref" not in part:
        return part
    _, _, kind, name = part["$ref"].split("/")
    return dict(DESCRIPTION["components"][kind][name])


async def test_a_node_answers_every_operation_as_it_is_described(tmp_path: Path) -> None:
    """With a message, a key, a user, an alias and a ban; after they are deleted; and with empty request bodies."""
    async with daemon(tmp_path) as (node, session):
        await until(lambda: node.node.status().level == LEVEL)
        envelope = Envelope("a@x.example", ("b@y.example",))
        message = await node.client.accept(envelope, [b"Subject: x\r\n\r\nhello\r\n"], deadline_s=LIMIT_S)

        async def tried() -> bool:
            info = await node.client.get(message)
            return info is not None and info.recipients[0].attempts > 0

        await until(tried)
        node.mail.accounts.logins.bans.begin("192.0.2.1", 10)
        await until(node.mail.accounts.logins.bans.list)
        reads = [path for method, path in OPERATIONS if method == "get"]
        for changes in (MAKING, UNMAKING):
            for path, body, status in changes:
                assert await checked(session, "post", path, message, body) == status, path
            statuses = {path: await checked(session, "get", path, message) for path in reads}
            if changes is MAKING:
                assert {path for path, status in statuses.items() if status != 200} == {"/follower"}
        for method, path in OPERATIONS:
            if method == "post":
                await checked(session, method, path, message, {})


async def test_responses_that_need_peers_are_as_described() -> None:
    """A single node has no peers to show, add or transfer leadership to. A fake node has, behind the real handlers."""
    bench = Bench()
    await bench.admin.start()
    try:
        async with aiohttp.ClientSession("http://{}:{}".format(*bench.admin.address)) as session:
            assert await checked(session, "get", "/v1/status", "") == 200
            for path, body in (
                ("/v1/members/add", {"members": ["node-4=127.0.0.1:5004"]}),
                *((f"/v1/members/{change}", {"node": "node-3"}) for change in ("promote", "remove", "replace")),
                ("/v1/leader/transfer", {}),
                ("/v1/leader/step-down", {}),
                ("/v1/leader/forget", {}),
            ):
                assert await checked(session, "post", path, "", body) == 200, path
    finally:
        await bench.admin.stop()


async def test_the_overview_describes_members_of_any_release_and_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with daemon(tmp_path) as (node, session):
        report = await node.node.ask(node.node.id, replace(FACTS, timeout_s=LIMIT_S), NO_ARGUMENTS)
        own = msgspec.to_builtins(report)
        own["destinations"] = [["example.org", 2, 1, "421 busy"]]
        older = {name: value for name, value in own.items() if name not in ("clear_text_peers", "next_tries")}
        newer = {"id": "c", "role": "follower", "news": 1, "next_tries": {"example.org": 5.0}}
        answers = {own["id"]: own, "b": older | {"id": "b", "role": "follower"}, "c": own | newer}
        network = QueryNetwork()
        for name, told in answers.items():
            QueryMember(network, name).serve(FACTS, always(told))
        asking = QueryMember(network, "d")  # it serves no query
        monkeypatch.setattr(node.node, "ask_all", asking.ask_all)
        async with session.get("/v1/overview") as answer:
            overview = await answer.json()
    assert violations({"$ref": "#/components/schemas/Overview"}, overview) == []
    states = {member["id"]: member["state"] for member in overview["nodes"]}
    assert states == {own["id"]: "up", "b": "up", "c": "up", "d": "unreachable"}
    assert overview["destinations"] == [
        {"name": "example.org", "waiting": 6, "connections": 3, "down": "421 busy", "next_try": 5.0, "suspended": None}
    ]
