"""Judges the TXT records that DNS has for one of our keys, as a receiver would (RFC 6376 §3.6.1). No I/O."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

_TAG: Final = re.compile(r"\s*([A-Za-z]\w*)\s*=([^;]*)", re.ASCII)
_QUOTED_CHARS_MAX: Final = 80


def key_fault(published: Sequence[str], ours: str) -> str:
    """Return why the `published` records do not verify the signatures of the key whose record is `ours`, or ""."""
    if len(published) != 1:
        return f"there are {len(published)} records instead of one" if published else "DNS has no such record"
    if fault := syntax_fault(published[0]):
        return fault
    found, wanted = tags_of(published[0]), tags_of(ours)
    if found.get("p") != wanted["p"] or found.get("k", "rsa") != wanted["k"]:
        return "DNS has another key"
    for tag, accepted in (("v", {"DKIM1"}), ("h", {"sha256"}), ("s", {"*", "email"})):
        if tag in found and accepted.isdisjoint(found[tag].split(":")):
            return f"the record in DNS says {tag}={ascii(found[tag][:_QUOTED_CHARS_MAX])[1:-1]}"
    return ""


def syntax_fault(text: str) -> str:
    """Return why receivers discard a DKIM or DMARC record as a whole, or "" (RFC 6376 §3.2, §3.6.1)."""
    names = [match[1] for part in text.split(";") if (match := _TAG.match(part))]
    if len(set(names)) < len(names):
        return "the record in DNS has a tag twice"
    return "the record in DNS does not begin with v=" if "v" in names[1:] else ""


def tags_of(text: str) -> dict[str, str]:
    """Return the tags of a DKIM or DMARC record, without white space (RFC 6376 §3.2)."""
    return {match[1]: "".join(match[2].split()) for part in text.split(";") if (match := _TAG.match(part))}
