"""The tests of logins through Dovecot, with the Dovecot of each release of Debian."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.test_dovecot_logins import *  # noqa: F403

from .releases import RELEASES, root_of

pytestmark = [pytest.mark.ops, pytest.mark.nodes]


@pytest.fixture(params=RELEASES, ids="debian-{}".format)
def root(request: pytest.FixtureRequest) -> Path:
    return root_of(request.param)
