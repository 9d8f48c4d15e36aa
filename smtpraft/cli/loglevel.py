"""`smtpraft log level [LEVEL]`: shows or sets the log level on every given endpoint."""

from __future__ import annotations

import argparse

from smtpraft.admin.client.api import ApiClient, EndpointError
from smtpraft.admin.client.exits import CommandError, Exit
from smtpraft.admin.client.output import print_json, print_rows


def level(client: ApiClient, arguments: argparse.Namespace) -> int:
    """Print or set the log level of each endpoint.

    Raises:
        CommandError: an endpoint failed. The other endpoints are still handled.
    """
    rows: list[tuple[str, object]] = []
    failures: list[CommandError] = []
    for endpoint in client.endpoints:
        try:
            if arguments.level is None:
                answer = client.ask(endpoint, "GET", "/v1/log/level")
            else:
                answer = client.ask(endpoint, "POST", "/v1/log/level", {"level": arguments.level})
        except EndpointError as error:
            failures.append(CommandError(Exit.UNAVAILABLE, str(error)))
            continue
        if answer.status == 200:
            rows.append((endpoint, answer.json()["level"]))
        else:
            failures.append(answer.failure())
    if arguments.write_out == "json":
        print_json(dict(rows))
    else:
        print_rows(("ENDPOINT", "LEVEL"), rows, arguments.write_out)
    if failures:
        raise CommandError(max(failure.status for failure in failures), *map(str, failures))
    return Exit.OK
