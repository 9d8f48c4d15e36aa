"""`smtpraft member move NAME=ADDRESS… --old-machine-is-off`: gives this machine's node its new addresses.

    check  →  rewrite the node's file  →  restart the node  →  the node moves  →  say what is left

Each step can be repeated, and a node that has read its file is not restarted. The same command line serves all machines
of a cluster that moves: each takes its own addresses from it, and looks for the other members at theirs.
`cluster/operations/moves.py` says why a move is safe.

A member that is down learns the new address when it returns.
"""

import contextlib
import dataclasses
import ipaddress
import os
import re
from argparse import Namespace
from collections.abc import Collection, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from smtpraft.cli.secrets.requests import on_socket, result_of
from smtpraft.cli.settings.files import rewrite, writing
from smtpraft.cli.settings.remote import read
from smtpraft.client.api import ApiClient, Json
from smtpraft.client.exits import CommandError, Exit
from smtpraft.client.local_node import ETC, config_files
from smtpraft.client.output import escape_lines, print_json
from smtpraft.cluster.base.addresses import Peer, parse_peer
from smtpraft.config import SETTINGS, Config, ConfigError
from smtpraft.control import editing
from smtpraft.delivery.internet.reserved import ip_address_in, is_reserved
from smtpraft.delivery.smtp.source import is_local
from smtpraft.runtime.addresses import format_address, host_of, is_loopback, parse_address
from smtpraft.runtime.service_manager import has_systemd
from smtpraft.settings.loading import load_or_fail, with_document
from smtpraft.settings.machine import source_problems
from smtpraft.setup.provision import install
from smtpraft.setup.provision.machine import NewMachine, NodeFolder, answer, progress
from smtpraft.setup.provision.moving import as_config, hosts_of, is_at_same_place, moved, on_loopback
from smtpraft.setup.provision.options import parse_node
from smtpraft.setup.provision.plan import PlannedNode
from smtpraft.setup.provision.records import print_records

_ADDRESS_SETTINGS: Final = (
    *("cluster.listen", "cluster.advertise", "admin.listen", "smtp.listen", "smtp.proxy_listeners", "acme.listen"),
    *("send.listen", "delivery.source_address", "delivery.inet"),
)
_NETWORK: Final = re.compile(r"(?<![\w.])(?:\d{1,3}(?:\.\d{1,3}){3}|[0-9a-f]{0,4}(?::[0-9a-f]{0,4}){2,7})(?:/\d{1,3})?")
_LINES_SHOWN: Final = 10
_NOT_HERE: Final = "give it that address first. If a gateway (NAT) has the public address, add --nat"


def move(client: ApiClient, arguments: Namespace) -> int:
    """Move this machine's node, and say what is left to do."""
    entries = _parse_entries(arguments.members, is_behind_nat=arguments.nat)
    if not arguments.old_machine_is_off:
        raise CommandError(
            Exit.USAGE,
            "two copies of one node can lose mail. Make sure that this machine has the node's latest data, and that no "
            "other copy runs or can start. Then add --old-machine-is-off",
        )
    may_rewrite = not arguments.endpoints and any(isinstance(entry, PlannedNode) for entry in entries.values())
    file, before = _own_file(arguments.config) if may_rewrite else (None, None)
    own = entries.pop(before.node.id, None) if before else None
    with contextlib.ExitStack() as stack:
        folder, peers = None, [str(own)] if isinstance(own, Peer) else []
        if file and before and isinstance(own, PlannedNode):
            _check_names(client, entries)
            machine = _machine_of(file)
            folder = _rewritten(file, before, own)
            client = stack.enter_context(machine.running(folder, restarts=not _was_read(folder)))
            peers = [f"{own.id}={folder.config.cluster.advertise or folder.config.cluster.listen}"]
        client = on_socket(client)
        old = _addresses(client)
        peers += [_as_peer(entry, old) for entry in entries.values()]
        progress("Making sure that the old address does not answer, and telling the members")
        body: Json = {"old_machine_is_off": True, "peers": list(peers)}
        result = result_of(client.request_once("POST", "/v1/members/move", body))
        now, node = _addresses(client), result["node"]
        elsewhere = [name for name, _, address in (peer.partition("=") for peer in peers) if now.get(name) != address]
        if elsewhere and own is None and node not in entries and old.get(node) == result["address"]:
            advice = f"run this command on the machine of {', '.join(elsewhere)}"
            raise CommandError(Exit.FAILED, f"this is {node}, which has not moved: {advice}")
        if arguments.write_out == "json":
            print_json(result)
            return Exit.OK
        document = ""
        with contextlib.suppress(CommandError):  # the move is made, whatever happens here
            document = read(client, warns=False)["text"] or ""
    print(escape_lines(_summary(result, old, entries)), end="\n\n")
    new = {result["address"], *(peer.partition("=")[2] for peer in peers)}
    staying = set(elsewhere).intersection(result["accepted"])  # named, but connected at their old addresses
    gone = {host_of(old[name]) for name in {node, *entries} - staying if name in old}
    kept = set(map(host_of, new))
    faults = source_problems(folder.config.delivery) if folder else []
    if folder and before:
        machine.print_result(folder)
        # After an interrupted run, the file has the new addresses already, and only the cluster knows an old one.
        if _public(gone - kept) or not is_at_same_place(before, folder.node):
            with contextlib.suppress(ConfigError):  # `status` reports a document that the node cannot use
                print_records(with_document(folder.config, document) if document else folder.config, folder.node)
        gone, kept = gone | hosts_of(before), kept | hosts_of(folder.config)
        document = document or folder.text
    print(escape_lines("\n".join(_left_to_do(result["address"], document, gone - kept, kept, faults))))
    return Exit.OK


def _parse_entries(texts: Sequence[str], *, is_behind_nat: bool) -> dict[str, PlannedNode | Peer]:
    """Parse each `NAME=PUBLIC[,PRIVATE]` or `NAME=HOST:PORT`."""
    entries: dict[str, PlannedNode | Peer] = {}
    parse = partial(parse_node, domain="example.org", is_behind_nat=is_behind_nat)
    for text in texts:
        name, _, rest = (part.strip() for part in text.partition("="))
        try:
            has_port = re.fullmatch(r"(\[[^\]]*\]|[^:,]*):\d+", rest)
            entry = parse_peer(text) if has_port else dataclasses.replace(parse(f"mx={rest}"), id=name)
        except ValueError, ConfigError:
            form = "write NAME=ADDRESS, NAME=PUBLIC,PRIVATE or NAME=HOST:PORT, as in mx1=203.0.113.1,10.0.0.1"
            raise CommandError(Exit.USAGE, f"{text!r} is not a node with its addresses: {form}") from None
        if entries.setdefault(entry.id, entry) != entry:
            raise CommandError(Exit.USAGE, f"{entry.id} is named twice")
    return entries


def _own_file(config: str | None) -> tuple[Path | None, Config | None]:
    """Return the file of this machine's node and its settings, or None twice if variables configure the node."""
    files = config_files(config, os.environ)
    if len(files) > 1:
        raise CommandError(Exit.USAGE, "this machine has several nodes: name the file of one with --config")
    return (Path(os.path.abspath(files[0])), load_or_fail(files[0], as_unit=True).config) if files else (None, None)


def _machine_of(file: Path) -> NewMachine:
    installs = file.parent == Path(ETC) and has_systemd()
    return NewMachine(Namespace(no_install=not installs, folder=str(file.parent), set=None))


def _rewritten(file: Path, before: Config, node: PlannedNode) -> NodeFolder:
    """Write the addresses of `node` into its file, and change nothing else."""
    node = _completed(dataclasses.replace(node, hostname=before.smtp.hostname), before)
    old: dict[str, Any] = {name: editing.plain(SETTINGS[name].value_in(before)) for name in _ADDRESS_SETTINGS}
    if all(map(is_reserved, node.public)) and (public := [each for each in hosts_of(before) if not is_reserved(each)]):
        advice = f"name that too, or the new one: {node.id}=PUBLIC,PRIVATE"
        raise CommandError(Exit.USAGE, f"{node.id} has the public address {min(public)}: {advice}")
    # A further private address, such as that of a management network, does not move with the cluster's.
    in_cluster = {host_of(text) for text in (before.cluster.listen, before.cluster.advertise) if text}
    further = hosts_of(before) - {*in_cluster, *before.delivery.source_address}
    kept = [host for host in further if (is_reserved(host) or _is_other_family(host, node)) and is_local(host)]
    new = on_loopback(moved(old, node, kept), node)
    changed = {name: new.get(name) for name in _ADDRESS_SETTINGS if (new.get(name) or None) != (old[name] or None)}
    text = editing.normalized(file.read_text("utf-8"))
    for name, value in changed.items():
        text = editing.set_value(text, name, value) if value else editing.unset(text, name)
    if problems := [*install.address_problems(as_config({"node.id": node.id, **new}), _NOT_HERE)]:
        raise CommandError(Exit.CONFIG, *problems, "nothing was changed")
    with writing():
        if copy := rewrite(file, text):
            progress(f"Wrote the new addresses into {file}; the old file is {copy}")
            for name, value in changed.items():
                progress(f"  {name}: {old[name] or 'unset'} -> {value or 'unset'}")
    return NodeFolder(node, file, text, load_or_fail(str(file), as_unit=True).config, {}, is_kept=True)


def _completed(node: PlannedNode, before: Config) -> PlannedNode:
    """Return `node` with the addresses that the command leaves out, and that the machine still has.

    These are the private address of the cluster's port, and a public address of the other family.
    """
    if any(map(is_reserved, node.public)):
        return node
    in_cluster = host_of(before.cluster.listen)
    own = sorted(filter(is_local, hosts_of(before) & {in_cluster, *before.delivery.source_address}))
    private = [host for host in own if host == in_cluster and is_reserved(host) and not is_loopback(host)]
    other = [host for host in own if not is_reserved(host) and _is_other_family(host, node)]
    public = tuple(sorted([*node.public, *other[:1]], key=lambda host: ":" in host))
    return dataclasses.replace(node, public=public, private=node.private or "".join(private))


def _is_other_family(host: str, node: PlannedNode) -> bool:
    return all((":" in host) != (":" in address) for address in node.public)


def _was_read(folder: NodeFolder) -> bool:
    """True if the node has started since its file was written. A needless restart could cost the majority."""
    try:
        return folder.socket.stat().st_mtime > folder.file.stat().st_mtime
    except OSError:
        return False


def _addresses(client: ApiClient) -> dict[str, str]:
    """Return the address of each member, as this node knows it."""
    return {row["id"]: row["address"] for row in answer(client, "/v1/members?linearizable=0")["members"]}


def _check_names(client: ApiClient, names: Collection[str]) -> None:
    """Refuse a mistyped member before the restart, which takes a running node out of its cluster."""
    try:
        members = _addresses(on_socket(client)) if names else {}
    except CommandError:
        return  # the node is not running, and the names are checked once it is
    for name in names if members else ():
        _require_member(name, members)


def _require_member(name: str, members: Collection[str]) -> None:
    if name not in members:
        advice = "run the command again with the right name"
        raise CommandError(Exit.NO_SUCH, f"{name!r} is not a member; the members are {', '.join(members)}: {advice}")


def _as_peer(entry: PlannedNode | Peer, addresses: dict[str, str]) -> str:
    """Return ID=HOST:PORT of another member. Its port stays."""
    if isinstance(entry, Peer):
        return str(entry)
    _require_member(entry.id, addresses)
    return f"{entry.id}={format_address(entry.private or entry.public[0], parse_address(addresses[entry.id]).port)}"


def _summary(result: dict[str, Any], old: dict[str, str], named: Collection[str]) -> str:
    lines = [f"{result['node']} is now at {result['address']}."]
    if result["accepted"]:
        lines.append(f"It is connected to {', '.join(result['accepted'])}.")
    lines += (
        f"{node} learns of it once this command has run on its machine too."
        if node in named
        else f"{node} does not answer at {old.get(node, 'its address')}, and learns of it when it does. "
        f"If it has a new address too, run this command again, and add {node}=ADDRESS."
        for node in result["missing"]
    )
    return "\n".join(lines)


def _left_to_do(
    address: str, settings: str, gone: Collection[str], kept: Collection[str], faults: Sequence[str]
) -> Iterator[str]:
    yield "Left to do:"
    yield f"- In the firewalls, open {address} to the other nodes, and let this machine reach mail stores and relays."
    if addresses := ", ".join(sorted(host for host in gone if ip_address_in(host) is not None)):
        yield f"- Take {addresses} out of firewalls, load balancers and Prometheus."
    if addresses := ", ".join(_public(gone)):
        yield f"- Take {addresses} out of DNS (A, SPF, PTR)."
    if lines := [line.strip() for line in settings.splitlines() if _names_only(line, gone, kept)]:
        yield "- These settings name an old address. Correct them; for the document, use `smtpraft config edit`:"
        yield from (f"      {line[:200]}" for line in lines[:_LINES_SHOWN])
    yield from (f"- In the node's file, correct {fault}." for fault in faults)
    yield "- Run `smtpraft check setup`."


def _public(hosts: Collection[str]) -> list[str]:
    return sorted(host for host in hosts if ip_address_in(host) is not None and not is_reserved(host))


def _names_only(line: str, gone: Collection[str], kept: Collection[str]) -> bool:
    """True if `line` has an address or a network that covers one of the hosts `gone`, and none of those `kept`."""

    def covers(text: str, hosts: Collection[str]) -> bool:
        try:
            network = ipaddress.ip_network(text, strict=False)
        except ValueError:
            return False
        return any(address is not None and address in network for address in map(ip_address_in, hosts))

    return any(
        covers(text, gone) and not covers(text, kept) for text in _NETWORK.findall(line.partition("#")[0].lower())
    )
