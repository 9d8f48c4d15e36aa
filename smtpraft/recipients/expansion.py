"""Whom an alias reaches in the end: its targets, and those of the aliases among them.

    sales → anna, info, shop@far.example        anna → anna, archive       info → bert, sales

    sales reaches anna, archive, bert and shop@far.example: each once, and the way back to sales leads to nobody new

A target that names the alias itself is the mailbox behind it. One that is no alias is taken as it is, `+tag` included;
a catch-all is not asked again, for somebody has named that very address.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from smtpraft.mail.mailbox import canonical_address, canonical_domain, split

DEPTH_MAX: Final = 10
REACHED_MAX: Final = 1000


class Endless(Exception):
    """The alias reaches nobody, too many, or goes through too many others: its operator has to look at it."""


def without_tag(key: str) -> str:
    """Return a canonical address without what follows the first `+` of its local part; itself if there is none."""
    local_part, at, domain = key.rpartition("@")
    name, plus, _ = local_part.partition("+")
    return f"{name}{at}{domain}" if plus and name else key


def expanded(
    name: str,
    is_alias: Callable[[str], bool],
    targets_of: Callable[[str], Sequence[str]],
    serves: Callable[[str], bool],
) -> tuple[str, ...]:
    """Return whom the alias `name`, in its canonical form, reaches, in the order in which it names them.

    `is_alias` and `targets_of` take canonical names; `serves` tells domains that are served here from others, in whose
    local parts case may matter.

    Raises:
        Endless: more than 10 aliases deep, more than 1000 addresses, or none.
    """
    reached: dict[str, str] = {}
    seen = {name}

    def follow(alias: str, depth: int) -> None:
        if depth > DEPTH_MAX:
            raise Endless(f"more than {DEPTH_MAX} aliases deep")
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
                raise Endless(f"more than {REACHED_MAX} addresses")

    follow(name, 1)
    if not reached:
        raise Endless("nobody")
    return tuple(reached.values())
