"""One form for user names and passwords, however a keyboard composes them (SASLprep, RFC 4013)."""

from __future__ import annotations

import stringprep
from typing import Final
from unicodedata import ucd_3_2_0

_PROHIBITED: Final = (
    stringprep.in_table_a1,  # what Unicode 3.2 did not have: nobody can say what its form is
    stringprep.in_table_c12,
    stringprep.in_table_c21_c22,
    stringprep.in_table_c3,
    stringprep.in_table_c4,
    stringprep.in_table_c5,
    stringprep.in_table_c6,
    stringprep.in_table_c7,
    stringprep.in_table_c8,
    stringprep.in_table_c9,
)


def prepared(text: str) -> str:
    """Return the form of `text` that is compared and hashed.

    What RFC 4013 prohibits stays as it is, as in other servers: a password may well have an emoji in it.
    """
    if text.isascii():
        return text
    mapped = "".join(
        " " if stringprep.in_table_c12(character) else character
        for character in text
        if not stringprep.in_table_b1(character)
    )
    form = ucd_3_2_0.normalize("NFKC", mapped)
    if any(prohibits(character) for character in set(form) for prohibits in _PROHIBITED) or not _reads_one_way(form):
        return text
    return form


def _reads_one_way(text: str) -> bool:
    """RFC 3454 §6: right-to-left text is not mixed with left-to-right, and stands at both ends."""
    if not any(map(stringprep.in_table_d1, text)):
        return True
    ends = stringprep.in_table_d1(text[0]) and stringprep.in_table_d1(text[-1])
    return ends and not any(map(stringprep.in_table_d2, text))
