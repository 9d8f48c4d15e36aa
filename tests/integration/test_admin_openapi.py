"""Every operation of `openapi.json` is asked of a node: status, type and content of each answer are as described.

`tests/ops/test_api.py` does the same with requests that schemathesis makes up.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

import aiohttp
from jsonschema import Draft202012Validator

from smtpraft.cluster.base.level import LEVEL
from smtpraft.spool.types import Envelope
from tests.waiting import LIMIT_S, until

from .test_admin_site import OPENAPI, daemon

DESCRIPTION: Final = json.loads(OPENAPI.read_text())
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
    ("/v1/users/delete", ANN, 200),
    ("/v1/destinations/resume", DESTINATION, 200),
    ("/v1/bans/delete", {"network": "192.0.2.1"}, 404),
)


async def checked(session: aiohttp.ClientSession, method: str, path: str, message: str, body: object = None) -> int:
    """Ask; fail unless the answer is as described. Return its status."""
    async with session.request(method, path.format(id=message, key="colour"), json=body) as answer:
        what = f"{method} {path} {body}: {answer.status} {answer.content_type}"
        responses = DESCRIPTION["paths"][path][method]["responses"]
        assert str(answer.status) in responses, what
        described = resolved(responses[str(answer.status)])["content"]
        assert answer.content_type in described, what
        if answer.content_type == "application/json":
            schema = described[answer.content_type]["schema"] | {"components": DESCRIPTION["components"]}
            errors = Draft202012Validator(schema).iter_errors(await answer.json())
            assert [f"{error.json_path}: {error.message}" for error in errors] == [], what
        return answer.status


def resolved(part: dict[str, Any]) -> dict[str, Any]:
    if "$ref" not in part:
        return part
    _, _, kind, name = part["$ref"].split("/")
    return dict(DESCRIPTION["components"][kind][name])


async def test_a_node_answers_every_operation_as_it_is_described(tmp_path: Path) -> None:
    """With a message, a key, a user and an alias; when they are gone; and to changes that name nothing."""
    async with daemon(tmp_path) as (node, session):
        await until(lambda: node.node.status().level == LEVEL)
        envelope = Envelope("a@x.example", ("b@y.example",))
        message = await node.client.accept(envelope, [b"Subject: x\r\n\r\nhello\r\n"], deadline_s=LIMIT_S)

        async def tried() -> bool:
            info = await node.client.get(message)
            return info is not None and info.recipients[0].attempts > 0

        await until(tried)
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
