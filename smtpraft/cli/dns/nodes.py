"""Finds the nodes' host names, from the configuration and a running node, and compares their DKIM keys."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from smtpraft.cli.dns.needed import MailHost
from smtpraft.client.api import ApiClient, EndpointError
from smtpraft.cluster.base.addresses import parse_advertise, parse_listen, parse_peers
from smtpraft.config import Config
from smtpraft.delivery.internet.reserved import is_reserved
from smtpraft.mail.mailbox import canonical_domain
from smtpraft.node.advice import is_public_hostname
from smtpraft.types import NodeId


@dataclass(slots=True)
class Nodes:
    """The host names of the cluster's nodes, and the findings about them."""

    hosts: list[MailHost] = field(default_factory=list)
    nameless: list[str] = field(default_factory=list)
    """The ids of nodes whose host names are unknown or not usable on the internet."""
    doubts: list[str] = field(default_factory=list)
    """Messages about checks that could not be made."""
    problems: list[str] = field(default_factory=list)
    """Messages about nodes with different DKIM keys, or with a host name that other servers refuse."""
    agreed: str = ""
    """A message that all nodes have the same DKIM keys, or "" if that is not established."""


def fetch_identities(client: ApiClient) -> tuple[dict[str, Any], str]:
    """Return (response, "") for `/v1/identities` from the first endpoint that responds, or ({}, reason)."""
    why = "no node runs"
    for endpoint in client.endpoints:
        try:
            answer = client.ask(endpoint, "GET", "/v1/identities")
        except EndpointError as error:
            why = str(error)
            continue
        if answer.status == 200:
            return answer.json(), ""
        why = f"{endpoint}: " + ("it runs an older release" if answer.status == 404 else answer.error())
    return {}, why


def nodes_of(config: Config, identities: Mapping[str, Any], why: str, keys: Mapping[str, str]) -> Nodes:
    """Return the nodes of `config`'s cluster. `keys` are its DKIM records; the rest comes from `fetch_identities`."""
    own = config.node.id
    peers = {str(peer.id): peer.host for peer in parse_peers(config.cluster.peers, NodeId(own))}
    rows: list[dict[str, Any]] = [row for row in identities.get("nodes", []) if isinstance(row, dict)]
    found = Nodes()
    if rows and own not in (row["id"] for row in rows):
        why = f"the node that answers is of another cluster, with {', '.join(str(row['id']) for row in rows)}"
        rows = []
    names = {str(row["id"]): str(row["hostname"] or "") for row in rows}
    places = {str(row["id"]): parse_listen(str(row["address"]))[0] for row in rows if row["address"]}
    names |= {peer: "" for peer in peers if peer not in names} | {own: config.smtp.hostname}
    cluster = config.cluster
    places |= {own: (parse_advertise(cluster.advertise) if cluster.advertise else parse_listen(cluster.listen))[0]}
    if not rows and (peers or cluster.join):
        found.doubts.append(
            f"the other nodes are not known, since none answers ({why}): run this while the cluster runs"
        )
    found.nameless = [node for node, name in names.items() if not name]
    by_name: dict[str, list[str]] = {}
    for node, name in names.items():
        if is_public_hostname(name):
            by_name.setdefault(canonical_domain(name), []).append(node)
        elif name:
            found.nameless.append(node)
            found.problems.append(
                f"{node} calls itself {name}, which other mail servers refuse: set its smtp.hostname to a name of its "
                "own below your domain, such as mx1.example.org"
            )
    for name, ids in sorted(by_name.items()):
        known_as = tuple(places.get(node) or peers.get(node, "") for node in ids)
        found.hosts.append(MailHost(name, tuple(ids), tuple(place for place in known_as if _is_public(place))))
    if rows:
        _compare_keys(found, own, rows, identities.get("records") or {}, keys)
    return found


def _compare_keys(
    found: Nodes, own: str, rows: Sequence[Mapping[str, Any]], records: Mapping[str, str], keys: Mapping[str, str]
) -> None:
    """Record in `found` whether all nodes use the same DKIM keys, and whether those are the configured ones."""
    responded = {str(row["id"]): row for row in rows if row["digest"] is not None}
    silent = [str(row["id"]) for row in rows if row["digest"] is None]
    if silent:
        found.doubts.append(
            f"{', '.join(silent)} did not say which keys it signs with: it is down, or of an older release"
        )
    if own not in responded:
        return
    if dict(records) != dict(keys):
        found.problems.append(f"{own} runs with other keys than its configuration names: reload it")
    mine = responded[own]
    others = {node: row for node, row in responded.items() if row["digest"] != mine["digest"]}
    for node, row in others.items():
        differences = [*_differences(node, own, row["keys"] or {}, mine["keys"] or {})]
        found.problems += differences or [f"{node} signs with other keys than {own}"]
    if records and len(responded) > 1 and not silent and not others:
        found.agreed = f"all {len(responded)} nodes sign with the same keys"


def _differences(node: str, own: str, theirs: Mapping[str, str], ours: Mapping[str, str]) -> Iterator[str]:
    for name in sorted({*theirs, *ours}):
        if name not in theirs:
            yield f"{node} does not sign with the key {name}, as {own} does: copy its file, and set dkim.keys there"
        elif name not in ours:
            yield f"{own} does not sign with the key {name}, as {node} does: copy its file, and set dkim.keys here"
        elif theirs[name] != ours[name]:
            yield f"{node} and {own} have different keys called {name}: copy the file of the one that DNS has"


def _is_public(place: str) -> bool:
    try:
        return not is_reserved(place)
    except ValueError:
        return False
