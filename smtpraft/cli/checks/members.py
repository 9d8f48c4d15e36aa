"""Judges the cluster by the answers of the admin API: quorum, disks, clocks, settings and delivery. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from smtpraft.admin.troubles.findings import CheckFinding, critical, ok, unknown, warning

CLOCKS_APART_S: Final = 5.0  # well above the second that collecting an overview may take


def member_findings(view: Mapping[str, Any]) -> list[CheckFinding]:
    """Check that there is a majority, and that every member is up and would accept a message."""
    cluster = view["cluster"]
    found = []
    if not cluster["leader_id"] and not cluster["voters"]:
        return trouble_findings(view, "majority") or [critical(f"{view['node_id']} waits for its cluster")]
    if not cluster["has_quorum"] or not cluster["leader_id"]:
        found.append(
            critical(
                f"{view['node_id']} is not in contact with a majority, so it refuses all mail; start the other nodes, "
                "or see `smtpraft status --cluster`"
            )
        )
    else:
        found += trouble_findings(view, "ready")
    for node in view["nodes"]:
        id = node["id"]
        if node["state"] != "up":
            found.append(
                warning(
                    f"{id} does not answer at {node['address']}; start it (`systemctl start smtpraft@{id}`), open that "
                    "port to the other nodes, and give it the same secret: its log says which"
                )
            )
        elif node["disk"] == "slow":
            found.append(warning(f"the disk of {id} is slow; move its data directory to a faster one"))
        elif node["disk"] != "ok":
            found.append(critical(f"the disk of {id} is {node['disk']}, so it refuses mail; make room, or repair it"))
    count = len(view["nodes"])
    return found or [ok(f"{count} of {count} nodes answer, {cluster['leader_id']} leads")]


def trouble_findings(view: Mapping[str, Any], kind: str) -> list[CheckFinding]:
    """Return the critical troubles of one kind, as the running nodes see them."""
    return [
        critical(" ".join([f"{trouble['title']}.", *trouble["details"], trouble["remedy"]]))
        for trouble in view.get("health", {}).get("troubles", ())
        if (trouble["kind"], trouble["level"]) == (kind, "critical")
    ]


def clock_findings(view: Mapping[str, Any], now: float) -> list[CheckFinding]:
    """Compare the members' clocks with their median. `now` is this machine's time when `view` arrived."""
    clocks = {node["id"]: node["clock"] for node in view["nodes"] if "clock" in node}
    found = []
    if clocks:
        # With two members either may be wrong, and this machine decides.
        ordered = sorted([*clocks.values(), *([] if len(clocks) % 2 else [now])])
        median = ordered[len(ordered) // 2]
        found += [
            warning(
                f"the clock of {id} is {abs(clock - median):.0f} s {'ahead of' if clock > median else 'behind'} the "
                "others, which dates mail and signatures wrongly; run `timedatectl set-ntp true` there"
            )
            for id, clock in clocks.items()
            if abs(clock - median) > CLOCKS_APART_S
        ]
    if silent := [node["id"] for node in view["nodes"] if node["id"] not in clocks]:
        found.append(unknown(f"the clock of {', '.join(silent)} was not checked: down, or of an older release"))
    if not found and len(clocks) > 1:
        return [ok(f"the clocks of {len(clocks)} nodes agree")]
    return found


def difference_findings(comparison: Mapping[str, Any]) -> list[CheckFinding]:
    """Check that the members' mail settings are equal. `comparison` is the answer of `/v1/settings/comparison`."""
    found = [
        critical(f"{difference['text']}; make the setting equal in the nodes' files, and run `smtpraft reload` there")
        for difference in comparison["differences"]
    ]
    nodes = comparison["nodes"]
    if silent := [node["id"] for node in nodes if node["state"] == "unknown"]:
        found.append(unknown(f"the settings of {', '.join(silent)} were not compared: down, or of an older release"))
    if not found and len(nodes) > 1:
        return [ok(f"the mail settings of {len(nodes)} nodes are equal")]
    return found


def destination_findings(view: Mapping[str, Any]) -> Iterator[CheckFinding]:
    """Yield a finding for each suspended destination, and for each configured one that a member cannot use."""
    for destination in view["destinations"]:
        name = destination["name"]
        if destination["suspended"] is not None:
            yield warning(
                f"delivery to {name} is suspended ({destination['suspended']}); run `smtpraft queue resume {name}`"
            )
        elif destination["down"] and destination["waiting"] and not name.startswith("mx:"):
            yield warning(
                f"mail for {name} waits on some node: {destination['down']}; once that is mended, run "
                "`smtpraft queue flush`"
            )
