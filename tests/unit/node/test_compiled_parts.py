"""What a node says of its compiled parts."""

from __future__ import annotations

import pytest

from smtpraft import fastlog
from smtpraft.node import compiled_parts

ALL = dict.fromkeys(compiled_parts.parts(), True)


def test_the_parts_are_named_and_the_log_is_one() -> None:
    assert compiled_parts.parts()["log"] is fastlog.COMPILED
    assert set(compiled_parts.parts()) > compiled_parts.IN_ABI3


@pytest.mark.parametrize("lacking", sorted(ALL))
def test_a_native_installation_lacks_nothing(lacking: str) -> None:
    assert compiled_parts.complete(ALL, abi3=False)
    assert not compiled_parts.complete(ALL | {lacking: False}, abi3=False)


@pytest.mark.parametrize("lacking", sorted(ALL))
def test_one_for_all_pythons_lacks_what_it_never_has(lacking: str) -> None:
    assert compiled_parts.complete(ALL | {lacking: False}, abi3=True) is (lacking not in compiled_parts.IN_ABI3)


def test_words() -> None:
    assert compiled_parts.words({"a": True, "b": True}) == "yes"
    assert compiled_parts.words({"a": False, "b": False}) == "no"
    assert compiled_parts.words({"a": True, "b": False, "c": True}) == "a, c but not b"
