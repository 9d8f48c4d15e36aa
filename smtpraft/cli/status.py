"""`smtpraft status` and `smtpraft health`: the state of the nodes."""

from __future__ import annotations

import sys
import time
from argparse import Namespace
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from smtpraft.client.api import ApiClient, EndpointError, Json
from smtpraft.client.exits import CommandError, Exit
from smtpraft.client.output import print_json, print_rows, printable

_HEADERS: Final = (
    "ENDPOINT", "NODE", "VERSION", "ROLE", "LEADER", "TERM", "LAST", "COMMIT", "APPLIED", "LEASE", "QUEUE", "COMPILED",
)  # fmt: skip
# The table and the other notices show the remaining kinds.
_MAIL_TROUBLES: Final = ("store", "relay", "filter", "ready", "clock", "ageing", "certificate", "suspended", "history")


def status(client: ApiClient, arguments: Namespace) -> int:
    """Print one line per endpoint; with `--cluster`, also one for each member that is not among the endpoints."""
    client.check_files()
    found: list[tuple[str, Json]] = []
    failures: list[CommandError] = []
    with ThreadPoolExecutor(max_workers=8) as pool:
        for endpoint, outcome in zip(
            client.endpoints, pool.map(lambda endpoint: _status_of(client, endpoint), client.endpoints), strict=True
        ):
            if isinstance(outcome, CommandError):
                failures.append(outcome)
            else:
                found.append((endpoint, outcome))
    unseen = _unseen(found) if arguments.cluster else []
    if arguments.write_out == "json":
        print_json(
            [{"endpoint": endpoint, "status": facts} for endpoint, facts in found]
            + [{"endpoint": None, "status": facts} for facts in unseen]
        )
    elif found:
        rows = [_row(endpoint, facts) for endpoint, facts in found] + [_row("-", facts) for facts in unseen]
        headers: tuple[str, ...] = _HEADERS
        for place, header in ((-3, "LANE"), (-2, "WORKERS"), (-1, "ENCRYPTED")):
            if any(row[place] != "-" for row in rows):
                headers += (header,)
            else:
                rows = [row[:place] + row[place:][1:] for row in rows]
        print_rows(headers, rows, arguments.write_out)
        for _, facts in found:
            if notice := _membership_notice(facts):
                print(f"smtpraft: {printable(notice)}", file=sys.stderr)
        _print_level_notice([facts for _, facts in found])
        _print_poison_notice([facts for _, facts in found])
        _print_differences([facts for _, facts in found])
        _print_troubles(client, found[0][0])
    for failure in failures:
        print(f"smtpraft: {printable(str(failure))}", file=sys.stderr)
    return max((failure.status for failure in failures), default=Exit.OK)


def _membership_notice(facts: Json) -> str:
    """Return why a node has no leader or no majority, or "" if it has both."""
    node, voters, peers = facts.get("node_id"), facts.get("voters"), facts.get("peers")
    if facts.get("has_quorum") or not isinstance(voters, list) or not isinstance(peers, dict):
        return ""
    if _is_joining(facts):
        if peers:
            return (
                f"{node} has a new data directory, and waits until {', '.join(peers)} start a cluster with it; if the "
                f"cluster exists, run `smtpraft member replace {node}` on a member"
            )
        return (
            f"{node} waits to join; on a member, run `smtpraft member add {node}=HOST:PORT`, or "
            f"`smtpraft member replace {node}` if it has lost its disk"
        )
    reached = {node, *(peer for peer, known in peers.items() if isinstance(known, dict) and known.get("reachable"))}
    missing = [str(voter) for voter in voters if voter not in reached]
    if voters and 2 * len(missing) >= len(voters):
        return (
            f"{node} has no majority, and accepts no mail: it needs {len(voters) // 2 + 1} of {len(voters)} voters, "
            f"and cannot reach {', '.join(missing)}"
        )
    return "" if facts.get("leader_id") else f"{node} reaches a majority, but knows no leader yet"


def _is_joining(facts: Json) -> bool:
    """True if the node has not founded or joined a cluster yet."""
    return facts.get("voters") == [] and not facts.get("leader_id")


def _print_level_notice(found: list[Json]) -> None:
    """Print the members that must be upgraded and reachable before the cluster can raise its feature level."""
    for facts in found:
        waits_for = facts.get("level_waits_for")
        if isinstance(waits_for, list) and waits_for:
            names = printable(", ".join(map(str, waits_for)))
            print(
                f"smtpraft: level {facts.get('level')} until these nodes are upgraded and up: {names}", file=sys.stderr
            )
            return


def _print_poison_notice(found: list[Json]) -> None:
    """Print the number of messages that are held as poison, if there are any."""
    for facts in found:
        totals = facts.get("totals")
        if isinstance(totals, dict) and isinstance(count := totals.get("poison"), int) and count:
            advice = "`smtpraft queue list` shows why, `smtpraft queue release ID` tries again"
            print(f"smtpraft: messages held as poison: {count}; {advice}", file=sys.stderr)
            return


def _print_differences(found: list[Json]) -> None:
    """Print each setting in which the members differ, as the first node that reports it describes it."""
    texts: dict[object, object] = {}
    for facts in found:
        differences = facts.get("settings_differences")
        for difference in differences if isinstance(differences, list) else ():
            if isinstance(difference, dict):
                texts.setdefault(difference.get("setting"), difference.get("text"))
    for text in texts.values():
        print(f"smtpraft: {printable(str(text))}", file=sys.stderr)
    if texts:
        print("smtpraft: make these settings equal on all nodes, then run `smtpraft reload` there", file=sys.stderr)


def _print_troubles(client: ApiClient, endpoint: str) -> None:
    """Print the troubles of the cluster's mail, as the status page shows them. Older releases report none."""
    try:
        answer = client.ask(endpoint, "GET", "/v1/troubles")
        view: dict[str, Any] = dict(answer.json()) if answer.status == 200 else {}
    except (EndpointError, CommandError):
        return
    for trouble in view.get("troubles", ()):
        if trouble["kind"] in _MAIL_TROUBLES:
            print(f"smtpraft: {printable(trouble['title'])}", file=sys.stderr)
            for line in (*trouble["details"], trouble["remedy"]):
                print(f"  {printable(line)}", file=sys.stderr)


def _status_of(client: ApiClient, endpoint: str) -> Json | CommandError:
    try:
        answer = client.ask(endpoint, "GET", "/v1/status")
        return answer.json() if answer.status == 200 else answer.failure()
    except EndpointError as error:
        return CommandError(Exit.UNAVAILABLE, str(error))
    except CommandError as error:
        return error


def _unseen(found: list[tuple[str, Json]]) -> list[Json]:
    """Return the members that did not respond, as the other nodes see them. The leader's view takes precedence."""
    seen = {facts.get("node_id") for _, facts in found}
    members: dict[str, Json] = {}
    for _, facts in sorted(found, key=lambda pair: pair[1].get("role") == "leader"):
        peers = facts.get("peers")
        for peer, known in peers.items() if isinstance(peers, dict) else ():
            if peer not in seen and isinstance(known, dict):
                role = "reachable" if known.get("reachable") else "unreachable"
                members[peer] = {"node_id": peer, "role": role, "last_index": known.get("match_index")}
    return [members[peer] for peer in sorted(members)]


def _row(endpoint: str, facts: Json) -> list[object]:
    lease, queue = facts.get("lease"), facts.get("queue")
    held = "-"
    if isinstance(lease, dict):
        held = f"{lease.get('expires_ms')}ms" if lease.get("held") else "none"
    waiting: object = "-"
    if isinstance(queue, dict):
        waiting = sum(count for count in queue.values() if isinstance(count, int))
    compiled = facts.get("compiled")
    values = [facts.get(key) for key in ("node_id", "version", "role", "leader_id", "term")]
    values += [facts.get(key) for key in ("last_index", "commit_index", "applied_index")]
    shown: list[object] = ["-" if value is None else value for value in values]
    if _is_joining(facts):
        shown[2] = "joining"
    if facts.get("abstains"):
        shown[2] = f"{shown[2]} (abstains)"
    if facts.get("disk") not in (None, "ok"):
        shown[2] = f"{shown[2]} (disk {facts.get('disk')})"
    if incoming := facts.get("receiving_snapshot"):
        shown[2] = f"{shown[2]} (snapshot {_percent(incoming)})"
    peers = facts.get("peers")
    for peer, known in peers.items() if isinstance(peers, dict) else ():
        if isinstance(known, dict) and (outgoing := known.get("sending_snapshot")):
            shown[2] = f"{shown[2]} (snapshot to {peer} {_percent(outgoing)})"
    built = "-" if compiled is None else "yes" if compiled else "no"
    optional = [_lane(facts.get("lane")), _workers(facts.get("smtp_workers")), _encrypted(peers)]
    return [endpoint, *shown, held, waiting, built, *optional]


def _encrypted(peers: object) -> str:
    """Return "yes" if all connections with peers are encrypted, else "no:" and the peers in clear text."""
    found = peers.items() if isinstance(peers, dict) else ()
    states = {peer: known.get("encrypted") for peer, known in found if isinstance(known, dict)}
    if clear := [peer for peer, encrypted in states.items() if encrypted is False]:
        return f"no:{','.join(clear)}"
    return "yes" if any(states.values()) else "-"


def _lane(facts: object) -> str:
    """Return the percentage of messages that took the fast path."""
    if not isinstance(facts, dict) or not facts.get("received"):
        return "-"
    return f"{100 * facts.get('in_lane', 0) // facts['received']}%"


def _workers(rows: object) -> str:
    """Return the process ids of a node's SMTP workers."""
    if not isinstance(rows, list) or not rows:
        return "-"
    return ",".join(str(row.get("pid") or "starts") if row.get("state") == "listens" else "starts" for row in rows)


def _percent(progress: object) -> str:
    return f"{progress.get('percent')}%" if isinstance(progress, dict) else "?"


def health(client: ApiClient, arguments: Namespace) -> int:
    """Ask each endpoint to confirm with a quorum that it can serve."""
    results = []
    failed = Exit.OK
    for endpoint in client.endpoints:
        started = time.perf_counter()
        try:
            answer = client.ask(endpoint, "GET", "/healthz?quorum=1")
            error = "" if answer.status == 200 else answer.error()
            if error:
                failed = max(failed, answer.failure().status)
        except EndpointError as failure:
            error = str(failure).removeprefix(f"{endpoint}: ")
            failed = max(failed, Exit.UNAVAILABLE)
        results.append((endpoint, error, time.perf_counter() - started))
    if arguments.write_out == "json":
        print_json(
            [
                {"endpoint": endpoint, "health": not error, "took_s": round(took_s, 6), "error": error or None}
                for endpoint, error, took_s in results
            ]
        )
    elif arguments.write_out == "table":
        rows = [
            (endpoint, str(not error).lower(), f"{took_s * 1000:.2f}ms", error) for endpoint, error, took_s in results
        ]
        print_rows(("ENDPOINT", "HEALTH", "TOOK", "ERROR"), rows, "table")
    else:
        for endpoint, error, took_s in results:
            if error:
                print(f"{endpoint} is unhealthy: {printable(error)}", file=sys.stderr)
            else:
                print(f"{endpoint} is healthy: confirmed by a quorum: took = {took_s * 1000:.2f}ms")
    return failed
