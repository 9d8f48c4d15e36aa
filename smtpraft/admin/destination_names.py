"""Translates the names of destinations in the answers that members give each other for the overview.

Release 0.7.0 names a program by its whole URL, which is a secret. The overview adds the members' figures up by name.
So a member answers with whole URLs while the level allows such a node, and every name that arrives is made fit to show.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from smtpraft.admin.troubles.condition import NodeCondition

Rename = Callable[[str], str]


def renamed_condition(condition: NodeCondition, rename: Rename) -> NodeCondition:
    """Return `condition` with other names for its destinations."""
    return replace(
        condition,
        outages=[replace(each, name=rename(each.name)) for each in condition.outages],
        refusing=[replace(each, name=rename(each.name)) for each in condition.refusing],
        hindered=[replace(each, name=rename(each.name)) for each in condition.hindered],
        destinations=[replace(each, name=rename(each.name)) for each in condition.destinations],
    )
