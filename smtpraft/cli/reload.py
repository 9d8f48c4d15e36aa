"""`smtpraft reload`: makes each given endpoint read its settings again, and prints the result."""

from __future__ import annotations

import sys
from argparse import Namespace

from smtpraft.admin.client.api import ApiClient, EndpointError, Json
from smtpraft.admin.client.exits import Exit
from smtpraft.admin.client.output import print_json, printable
from smtpraft.setup.provision.keys import share_key_folder


def reload(client: ApiClient, arguments: Namespace) -> int:
    """Reload the endpoints one after the other. The status is CONFIG if a node has refused its settings."""
    share_key_folder()
    status = Exit.OK
    results: list[Json] = []
    for endpoint in client.endpoints:
        failure, result = _reload(client, endpoint)
        status = max(status, failure)
        results.append({"endpoint": endpoint, "reloaded": failure is Exit.OK, **result})
        if arguments.write_out != "json":
            _print(endpoint, result)
    if arguments.write_out == "json":
        print_json(results)
    return status


def _reload(client: ApiClient, endpoint: str) -> tuple[Exit, Json]:
    try:
        answer = client.ask(endpoint, "POST", "/v1/reload", {})
    except EndpointError as error:
        return Exit.UNAVAILABLE, {"error": str(error).removeprefix(f"{endpoint}: ")}
    match answer.status:
        case 200:
            return Exit.OK, answer.json()
        case 409:
            return Exit.CONFIG, {"problems": [*str(answer.json().get("error")).splitlines()]}
        case 404:
            return Exit.UNAVAILABLE, {"error": "this node runs an older release; send it SIGHUP (`systemctl reload`)"}
        case _:
            return answer.failure().status, {"error": answer.error()}


def _print(endpoint: str, result: Json) -> None:
    def lines(key: str) -> list[str]:
        found = result.get(key)
        return [printable(str(line)) for line in found] if isinstance(found, list) else []

    if "error" in result:
        print(f"smtpraft: {endpoint}: {printable(str(result['error']))}", file=sys.stderr)
    elif "problems" in result:
        print(f"smtpraft: {endpoint}: not reloaded, the node keeps all its old settings:", file=sys.stderr)
        for problem in lines("problems"):
            print(f"smtpraft: {problem}", file=sys.stderr)
    else:
        print(f"{endpoint}: reloaded; changed: {', '.join(lines('changed')) or 'nothing'}")
        if waiting := lines("needs_restart"):
            print(f"{endpoint}: needs a restart: {', '.join(waiting)}")
        for warning in lines("warnings"):
            print(f"smtpraft: {endpoint}: warning: {warning}", file=sys.stderr)
