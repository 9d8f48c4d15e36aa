"""`smtpraft cert renew`: makes each given endpoint order a new certificate, and prints the result."""

from __future__ import annotations

import sys
from argparse import Namespace
from typing import Final

from smtpraft.admin.client.api import ApiClient, EndpointError, Json
from smtpraft.admin.client.exits import Exit
from smtpraft.admin.client.output import print_json, printable

_STATUS: Final = {"issued": Exit.OK, "failed": Exit.FAILED, "ordering": Exit.TEMPFAIL}


def renew(client: ApiClient, arguments: Namespace) -> int:
    """Renew at the endpoints one after the other. The status is OK only if each has a new certificate."""
    status = Exit.OK
    results: list[Json] = []
    for endpoint in client.endpoints:
        failure, result = _renew(client, endpoint)
        status = max(status, failure)
        results.append({"endpoint": endpoint, **result})
        if arguments.write_out != "json":
            _print(endpoint, result)
    if arguments.write_out == "json":
        print_json(results)
    return status


def _renew(client: ApiClient, endpoint: str) -> tuple[Exit, Json]:
    try:
        answer = client.ask(endpoint, "POST", "/v1/certificates/renew", {})
    except EndpointError as error:
        return Exit.UNAVAILABLE, {"error": str(error).removeprefix(f"{endpoint}: ")}
    if answer.status != 200:
        failure = answer.failure()
        return failure.status, {"error": str(failure).removeprefix(f"{endpoint}: ")}
    result = answer.json()
    return _STATUS.get(str(result.get("result")), Exit.FAILED), result


def _print(endpoint: str, result: Json) -> None:
    problem = printable(str(result.get("error") or result.get("problem") or ""))
    match result:
        case {"result": "issued", "certificate": {"fingerprint": str(fingerprint)}}:
            print(f"{endpoint}: renewed; fingerprint {printable(fingerprint[:16])}")
            lines = [f"warning: {problem}"] if problem else []
        case {"result": "ordering"}:
            lines = ["the order has not ended yet; `smtpraft check cert` reports it if it fails", problem]
        case {"result": "failed"}:
            lines = ["not renewed; the node keeps its certificate, and tries again", problem]
        case _:
            lines = [problem]
    for line in filter(None, lines):
        print(f"smtpraft: {endpoint}: {line}", file=sys.stderr)
