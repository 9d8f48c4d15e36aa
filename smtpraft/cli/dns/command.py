"""`smtpraft dns [DOMAIN]`: prints the required DNS records as a zone file, each with its current state."""

from __future__ import annotations

import asyncio
import os
import sys
import textwrap
from argparse import Namespace
from collections import Counter
from collections.abc import Sequence
from typing import Final

from smtpraft.cli.dns.certified import certificates_of
from smtpraft.cli.dns.nodes import Nodes, fetch_identities
from smtpraft.cli.dns.record import DnsRecord, RecordState, in_zone
from smtpraft.cli.dns.survey import survey
from smtpraft.client.api import ApiClient
from smtpraft.client.exits import CommandError, Exit
from smtpraft.client.local_node import local_nodes
from smtpraft.client.output import print_json, print_rows, printable
from smtpraft.node.settings.loading import load_or_fail

_WIDTH: Final = 118
_HEAD: Final = (
    'Publish each line without ";" in the zone of its domain. Many providers have a form for it: the name, the type '
    "(A, MX, TXT, ...), and the value, which is the rest. What is marked `right` is there already."
)


def dns(client: ApiClient, arguments: Namespace) -> int:
    """Print the records that the configuration needs. The exit status is 0 only if all are published correctly."""
    path = local_nodes(arguments.config, os.environ)[0].path
    loaded = load_or_fail(str(path) if path else None, as_unit=True)
    config = loaded.config
    if set(loaded.sources.values()) == {"default"}:
        raise CommandError(Exit.CONFIG, "there is no configuration here: name the file of a node, --config FILE")
    reported, why = fetch_identities(client)
    found = asyncio.run(survey(config, reported, why, certificates_of(client), arguments.domain))
    records, nodes, hints = found.records, found.nodes, found.hints
    if arguments.write_out == "json":
        rows = [
            {
                "name": record.name,
                "type": record.type,
                "values": record.values,
                "state": record.state.value,
                "purpose": record.purpose,
                "advice": record.advice,
            }
            for record in records
        ]
        print_json(
            {"records": rows, "problems": nodes.problems, "doubts": nodes.doubts, "hints": hints}
            | {"same_keys": bool(nodes.agreed)}
        )
    elif arguments.write_out == "table":
        cells = [(record.state.value, record.name, record.type, value) for record in records for value in record.values]
        print_rows(("STATE", "NAME", "TYPE", "VALUE"), cells, "table")
        remarks = [f"{record.type} {record.name}: {record.advice}" for record in records if record.advice]
        for text in (*remarks, *nodes.problems, *nodes.doubts):
            print(f"smtpraft: {printable(text)}", file=sys.stderr)
    else:
        _print(records, nodes, hints)
    states = {record.state for record in records}
    if nodes.problems or states & {RecordState.MISSING, RecordState.DIFFERENT}:
        return Exit.FAILED
    return Exit.TEMPFAIL if nodes.doubts or RecordState.UNKNOWN in states else Exit.OK


def _print(records: Sequence[DnsRecord], nodes: Nodes, hints: Sequence[str]) -> None:
    if records:
        _print_comment(_HEAD)
    for record in records:
        state = record.state.value
        _print_comment(
            f"{state if record.state is RecordState.RIGHT else state.upper()}: {record.purpose}", before="\n"
        )
        if record.advice:
            starts_with_name = "." in record.advice.partition(" ")[0]
            _print_comment(f"{record.advice[0] if starts_with_name else record.advice[0].upper()}{record.advice[1:]}.")
        for value in record.values:
            print("\n".join(map(printable, in_zone(record.name, record.type, value).split("\n"))))
    print()
    for text in nodes.problems:
        _print_comment(f"WRONG: {text}")
    for text in nodes.doubts:
        _print_comment(f"UNKNOWN: {text}")
    for text in hints:
        _print_comment(f"Note: {text}")
    if nodes.agreed:
        _print_comment(f"{nodes.agreed[0].upper()}{nodes.agreed[1:]}.")
    if records:
        counts = Counter(record.state for record in records)
        _print_comment(", ".join(f"{counts[state]} {state.value}" for state in RecordState if counts[state]) + ".")


def _print_comment(text: str, before: str = "") -> None:
    """Print `text` as a zone file comment."""
    lines = textwrap.wrap(printable(text), _WIDTH, break_long_words=False, break_on_hyphens=False)
    print(before + "\n".join(f"; {line}" for line in lines))
