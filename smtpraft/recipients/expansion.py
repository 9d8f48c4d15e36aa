"""Expands an alias recursively into its final recipients.

    sales → anna, info, shop@far.example        anna → anna, archive       info → bert, sales

    sales reaches anna, archive, bert and shop@far.example: each once, and the loop back to sales adds nothing

A target that names the alias itself means the mailbox of that name. A target that is not an alias is kept as it is,
`+tag` included; the catch-all does not apply to it, because the operator chose that exact address.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from smtpraft.mail.mailbox import canonical_address, canonical_domain, split
from smtpraft.recipients.srs import ADDRESS_BYTES_MAX

DEPTH_MAX: Final = 10
REACHED_MAX: Final = 1000


class ExpansionError(Exception):
    """An alias reaches no address, too many addresses, or is nested too deeply. The operator must fix it."""


def without_tag(key: str) -> str:
    """Return a canonical address without its `+tag`: the first `+` of the local part and what follows it."""
    local_part, at, domain = key.rpartition("@")
    name, plus, _ = local_part.partition("+")
    return f"{name}{at}{domain}" if plus and name else key


def with_tag_of(given: str, target: str) -> str:
    """Return `target` with the `+tag` of the address `given`.

    `target` is returned unchanged if it has a tag of its own, if either address is quoted, or if it would get too long.
    """
    local_part, domain = split(target)
    if "+" in local_part or '"' in (given[0], target[0]):
        return target
    _, plus, tag = split(given)[0].partition("+")
    tagged = f"{local_part}{plus}{tag}@{domain}"
    return tagged if len(tagged.encode()) <= ADDRESS_BYTES_MAX else target


def expanded(
    name: str,
    is_alias: Callable[[str], bool],
    targets_of: Callable[[str], Sequence[str]],
    serves: Callable[[str], bool],
) -> tuple[str, ...]:
    """Return the final recipients of the alias with the canonical name `name`, in the order of its targets.

    `is_alias` and `targets_of` take canonical names. `serves(domain)` is True for local domains; in other domains the
    local part may be case-sensitive.

    Raises:
        ExpansionError: more than 10 aliases deep, more than 1000 addresses, or none.
    """
    reached: dict[str, str] = {}
    seen = {name}

    def follow(alias: str, depth: int) -> None:
        if depth > DEPTH_MAX:
            raise ExpansionError(f"it is more than {DEPTH_MAX} aliases deep")
        for target in targets_of(alias):
            local_part, domain = split(target)
            key = f"{local_part}@{canonical_domain(domain)}"
            if serves(domain):
                key = canonical_address(target)
                further = key if is_alias(key) else without_tag(key)
                if further != alias and is_alias(further):
                    if further not in seen:
                        seen.add(further)
                        follow(further, depth + 1)
                    continue
            reached.setdefault(key, target)
            if len(reached) > REACHED_MAX:
                raise ExpansionError(f"it reaches more than {REACHED_MAX} addresses")

    follow(name, 1)
    if not reached:
        raise ExpansionError("its aliases form a loop that reaches nobody")
    return tuple(reached.values())
