"""`smtpraft check`: monitoring plugins in the style of Nagios. Exit status: 0 OK, 1 warning, 2 critical, 3 unknown.

quorum   the cluster can commit, and all members are up
disk     free space and sync latency on every node
queue    the number of waiting messages, and the age of the oldest
cert     no SMTP or HTTPS certificate expires soon, and all nodes present the newest one
"""

from __future__ import annotations

import enum
import socket
import ssl
import time
from argparse import Namespace
from collections.abc import Sequence
from typing import Any, Final

from smtpraft.client.api import PORT_MAX, ApiClient
from smtpraft.client.exits import CommandError, Exit
from smtpraft.client.output import print_json, printable

Perf = dict[str, tuple[float, str]]
Finding = tuple["CheckLevel", str, Perf]

CERT_TIMEOUT_S: Final = 5.0


class CheckLevel(enum.IntEnum):
    """The exit status of a check, as Nagios and compatible systems interpret it."""

    OK = 0
    WARNING = 1
    CRITICAL = 2
    UNKNOWN = 3


def check(client: ApiClient, arguments: Namespace) -> int:
    """Run one check, print its result, and return its level as the exit status."""
    try:
        if arguments.what == "cert":
            level, text, perf = _cert(client, arguments)
        else:
            view = _overview(client)
            level, text, perf = {"quorum": _quorum, "disk": _disk, "queue": _queue}[arguments.what](view, arguments)
    except CommandError as error:
        level = CheckLevel.CRITICAL if arguments.what == "quorum" else CheckLevel.UNKNOWN
        text, perf = "; ".join(error.lines), {}
    if (arguments.format or arguments.write_out) == "json":
        facts = {name: value for name, (value, _) in perf.items()}
        print_json({"check": arguments.what, "status": level.name, "text": text, "values": facts})
    else:
        figures = " ".join(f"{name}={value:g}{unit}" for name, (value, unit) in perf.items())
        print(
            f"SMTPRAFT {arguments.what.upper()} {level.name}: {printable(text)}" + (f" | {figures}" if figures else "")
        )
    return int(level)


def _overview(client: ApiClient) -> dict[str, Any]:
    answer = client.request("GET", "/v1/overview")
    if answer.status != 200:
        raise CommandError(Exit.UNAVAILABLE, f"{answer.endpoint}: {answer.error()}")
    return dict(answer.json())


def _quorum(view: dict[str, Any], arguments: Namespace) -> Finding:
    cluster, nodes = view["cluster"], view["nodes"]
    voters = len(cluster["voters"])
    up = sum(node["state"] == "up" and node["voter"] for node in nodes)
    perf: Perf = {"voters": (voters, ""), "up": (up, ""), "term": (cluster["term"], "")}
    if not cluster["has_quorum"] or not cluster["leader_id"]:
        return CheckLevel.CRITICAL, f"no majority in contact: {up} of {voters} voters answer", perf
    missing = [node["id"] for node in nodes if node["state"] != "up"]
    if up == voters // 2 + 1 and voters > 1:
        return (
            CheckLevel.WARNING,
            f"one failure from loss: {up} of {voters} voters answer; missing: {', '.join(missing)}",
            perf,
        )
    if missing:
        return CheckLevel.WARNING, f"{', '.join(missing)} missing; {cluster['leader_id']} leads", perf
    return (
        CheckLevel.OK,
        f"{up} of {voters} voters answer, {cluster['leader_id']} leads in term {cluster['term']}",
        perf,
    )


def _disk(view: dict[str, Any], arguments: Namespace) -> Finding:
    worst, perf = CheckLevel.OK, Perf()
    texts: list[str] = []
    for node in view["nodes"]:
        if node["state"] != "up":
            worst, texts = max(worst, CheckLevel.WARNING), [*texts, f"{node['id']} does not answer"]
            continue
        free = 100 * node["free_bytes"] / max(1, node["size_bytes"])
        perf[f"{node['id']}_free"] = (round(free, 1), "%")
        if node["sync_p99_ms"] is not None:
            perf[f"{node['id']}_sync_p99"] = (node["sync_p99_ms"] / 1000, "s")
        if node["disk"] in ("full", "read-only") or free < arguments.critical_free:
            worst, texts = CheckLevel.CRITICAL, [*texts, f"{node['id']} is {node['disk']}, {free:.0f}% free"]
        elif node["disk"] != "ok" or free < arguments.warning_free:
            worst, texts = max(worst, CheckLevel.WARNING), [*texts, f"{node['id']} is {node['disk']}, {free:.0f}% free"]
    return worst, "; ".join(texts) or "free space and sync latency are fine on all nodes", perf


def _queue(view: dict[str, Any], arguments: Namespace) -> Finding:
    queue = view["queue"]
    waiting = queue["queued"] + queue["deferred"] + queue["held"]
    age_s = queue["oldest_age_s"]
    perf: Perf = {"waiting": (waiting, ""), "deferred": (queue["deferred"], "")}
    if age_s is not None:
        perf["oldest"] = (age_s, "s")
    text = f"{waiting} waiting, {queue['deferred']} deferred, {queue['held']} held, oldest {age_s or 0:.0f} s"
    if poison := queue.get("poison", 0):
        text += f", {poison} held as poison"
    if not view["cluster"]["has_quorum"]:
        text += f" (no majority: local state of {view['node_id']})"
    if age_s is None:
        return CheckLevel.UNKNOWN, text + ": the queue does not answer", perf
    if waiting >= arguments.critical or age_s >= arguments.critical_age:
        return CheckLevel.CRITICAL, text, perf
    if poison or waiting >= arguments.warning or age_s >= arguments.warning_age:
        return CheckLevel.WARNING, text, perf
    return CheckLevel.OK, text, perf


def _cert(client: ApiClient, arguments: Namespace) -> Finding:
    """Check the certificates of the given HTTPS endpoints.

    Without `--endpoints`, check the SMTP certificates of all nodes, and the local endpoints if they use HTTPS.
    """
    if arguments.endpoints:
        return _of_endpoints(client, arguments)
    answer = client.request("GET", "/v1/certificates")
    if answer.status != 200:
        raise CommandError(Exit.UNAVAILABLE, f"{answer.endpoint}: {answer.error()}")
    view: dict[str, Any] = answer.json()
    level, text, perf = check_smtp_certificates(view["nodes"], time.time(), arguments)
    if all(endpoint.startswith("https://") for endpoint in client.endpoints):
        of_admin = _of_endpoints(client, arguments)
        return max(level, of_admin[0]), f"{text}; {of_admin[1]}", perf | of_admin[2]
    return level, text, perf


def check_smtp_certificates(nodes: Sequence[dict[str, Any]], now: float, arguments: Namespace) -> Finding:
    """Check the nodes' SMTP certificates for expiry, and that all use the newest for each set of names and key type."""
    worst, perf = CheckLevel.OK, Perf()
    texts: list[str] = []

    def report(level: CheckLevel, text: str) -> None:
        nonlocal worst
        worst = max(worst, level)
        texts.append(text)

    newest: dict[tuple[str, str], dict[str, Any]] = {}
    for shown in (shown for node in nodes for shown in node["certificates"]):
        place = (shown["names_digest"], shown["key"])
        newest[place] = max(newest.get(place, shown), shown, key=lambda each: int(each["since"]))
    for node in nodes:
        if not node["answers"]:
            report(CheckLevel.WARNING, f"{node['id']} does not answer")
            continue
        if node["problem"]:
            report(CheckLevel.CRITICAL, f"{node['id']} cannot load its files: {node['problem']}")
        if newest and not node["certificates"]:
            report(CheckLevel.CRITICAL, f"{node['id']} has no certificate")
        for shown in node["certificates"]:
            name = shown["names"][0] if shown["names"] else shown["fingerprint"][:16]
            days = (shown["until"] - now) / 86_400
            perf[f"{node['id']}_{name}_days"] = (round(days, 1), "")
            if shown["since"] < newest[shown["names_digest"], shown["key"]]["since"]:
                report(CheckLevel.CRITICAL, f"{node['id']} shows an older certificate for {name} than others")
            if days < arguments.warning_days:
                level = CheckLevel.CRITICAL if days < arguments.critical_days else CheckLevel.WARNING
                left = f"for {days:.0f} more days" if days > 0 else "that has expired"
                report(level, f"{node['id']} shows a certificate for {name} {left}")
    if not newest and not texts:
        return CheckLevel.UNKNOWN, "no node has a certificate for mail clients: tls.cert_file is not set", perf
    return worst, "; ".join(texts) or f"{len(nodes)} nodes have valid certificates", perf


def _of_endpoints(client: ApiClient, arguments: Namespace) -> Finding:
    worst, perf = CheckLevel.OK, Perf()
    texts: list[str] = []
    for endpoint in client.endpoints:
        host, _, port = endpoint.removeprefix("https://").rstrip("/").rpartition(":")
        if not endpoint.startswith("https://") or not (port.isdecimal() and len(port) <= 5 and int(port) <= PORT_MAX):
            return CheckLevel.UNKNOWN, f"{endpoint} is not https://HOST:PORT", perf
        try:
            context = client.tls_context()
            with (
                socket.create_connection((host.strip("[]"), int(port)), CERT_TIMEOUT_S) as plain,
                context.wrap_socket(plain, server_hostname=host.strip("[]")) as tls,
            ):
                certificate = tls.getpeercert() or {}
        except ssl.SSLCertVerificationError as error:
            worst, texts = CheckLevel.CRITICAL, [*texts, f"{endpoint}: {error.verify_message}"]
            continue
        except OSError as error:
            worst, texts = max(worst, CheckLevel.UNKNOWN), [*texts, f"{endpoint}: {error}"]
            continue
        days = (ssl.cert_time_to_seconds(str(certificate["notAfter"])) - time.time()) / 86_400
        perf[f"{host}_days"] = (round(days, 1), "")
        texts.append(f"{endpoint} for {days:.0f} more days")
        if days < arguments.critical_days:
            worst = max(worst, CheckLevel.CRITICAL)
        elif days < arguments.warning_days:
            worst = max(worst, CheckLevel.WARNING)
    return worst, "; ".join(texts), perf
