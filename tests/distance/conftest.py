"""A network of each test's own, and the builds that run in it, one after the other."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.rig.cluster.previous import ROOT, build_previous
from tests.rig.namespace import own_network

from .sites import ADDRESSES


@pytest.fixture(scope="session")
def builds(tmp_path_factory: pytest.TempPathFactory, is_benchmark: bool) -> dict[str, Path]:
    """Only a benchmark has `before`: the first release, or the built tree that SMTPRAFT_BEFORE names."""
    if not is_benchmark:
        return {"now": ROOT}
    before = os.environ.get("SMTPRAFT_BEFORE") or build_previous(tmp_path_factory.mktemp("before"))
    return {"before": Path(before), "now": ROOT}


@pytest.fixture(autouse=True)
def network() -> Iterator[None]:
    with own_network(ADDRESSES):
        yield
