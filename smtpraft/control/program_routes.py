"""Recognises the routes to a program in settings that may not be valid, and says when the level forbids them."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from smtpraft.config import ConfigError, RouteSettings
from smtpraft.features import Feature

LEVEL_TOO_LOW: Final = (
    f"a route to http:// or https:// needs level {Feature.HTTP_ROUTES}, but a member has the file hold-level, or runs "
    "a release that does not know such routes; finish the upgrade first"
)

_IGNORED: Final = re.compile(r"[\x00-\x20]")  # all that `urlsplit` may skip in a scheme


def is_program_url(url: str) -> bool:
    """True for an `http://` or `https://` URL, however it is written."""
    return _IGNORED.sub("", url).lower().startswith(("http:", "https:"))


def program_routes(routes: Iterable[RouteSettings]) -> list[RouteSettings]:
    """Return the routes that lead to a program, in order."""
    return [route for route in routes if any(map(is_program_url, route.urls))]


def check_level(routes: Iterable[RouteSettings], level: int) -> None:
    """Raise ConfigError if one of `routes` leads to a program, and `level` is too low for that."""
    if level < Feature.HTTP_ROUTES and (found := program_routes(routes)):
        raise ConfigError(f"delivery.routes: route for {found[0].domain!r}: {LEVEL_TOO_LOW}")
