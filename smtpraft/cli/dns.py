"""`smtpraft dns [DOMAIN]`: prints the required DNS records as a zone file, each with its current state.

The command exits with 1 if something is missing or wrong, and with 75 if DNS or a node does not answer.
"""

import asyncio
import os
import sys
from argparse import Namespace
from collections import Counter
from collections.abc import Sequence

from smtpraft.cli.settings.effective import in_effect
from smtpraft.client.api import ApiClient
from smtpraft.client.exits import CommandError, Exit
from smtpraft.client.local_node import local_nodes
from smtpraft.client.output import print_json, print_rows, printable
from smtpraft.dnscheck.certified import certificates_of
from smtpraft.dnscheck.nodes import Nodes, fetch_identities
from smtpraft.dnscheck.record import DnsRecord, RecordState
from smtpraft.dnscheck.survey import survey
from smtpraft.dnscheck.zone import print_comment, print_records
from smtpraft.settings.loading import load_or_fail


def dns(client: ApiClient, arguments: Namespace) -> int:
    """Print the records that the configuration needs. The exit status is 0 only if all are published correctly."""
    path = local_nodes(arguments.config, os.environ)[0].path
    loaded = load_or_fail(path, as_unit=True)
    if set(loaded.sources.values()) == {"default"}:
        raise CommandError(Exit.CONFIG, "there is no configuration here: name the file of a node, --config FILE")
    settings = in_effect(loaded, lambda: client)
    if settings.unknown:
        raise CommandError(Exit.UNAVAILABLE, settings.unknown, *settings.problems)
    reported, why = fetch_identities(client)
    found = asyncio.run(
        survey(
            settings.loaded.config,
            reported,
            why,
            certificates_of(client),
            arguments.domain,
            is_adopted=settings.is_adopted,
            next_keys=settings.next_keys,
        )
    )
    records, nodes, hints = found.records, found.nodes, found.hints
    if arguments.write_out == "json":
        rows = [
            {
                "domain": record.domain or None,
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
    print_records(records)
    for text in nodes.problems:
        print_comment(f"WRONG: {text}")
    for text in nodes.doubts:
        print_comment(f"UNKNOWN: {text}")
    for text in hints:
        print_comment(f"Note: {text}")
    if nodes.agreed:
        print_comment(f"{nodes.agreed[0].upper()}{nodes.agreed[1:]}.")
    if records:
        counts = Counter(record.state for record in records)
        print_comment(", ".join(f"{counts[state]} {state.value}" for state in RecordState if counts[state]) + ".")
