"""Says when the cluster's level is too low for a route, in settings that may not be valid."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from smtpraft.config import ConfigError, RouteSettings
from smtpraft.control.program_routes import program_routes
from smtpraft.features import Feature, too_early


def level_needed(routes: Iterable[RouteSettings]) -> int:
    """Return the lowest level that allows `routes`; 0 if any level does."""
    return max((feature for route in routes for _, feature in _features(route)), default=0)


def check_level(routes: Iterable[RouteSettings], level: int) -> None:
    """Raise ConfigError if `level` is too low for one of `routes`."""
    for route in routes:
        for what, feature in _features(route):
            if level < feature:
                raise ConfigError(f"delivery.routes: route for {route.domain!r}: {too_early(what, feature)}")


def _features(route: RouteSettings) -> Iterator[tuple[str, int]]:
    """Yield each thing in `route` that needs a level, with that level."""
    if program_routes([route]) and any(url.partition("?")[2] for url in route.urls):
        yield "a URL with a query", Feature.URL_QUERIES
    if route.return_path:
        yield "return_path", Feature.RETURN_PATHS
    if route.source:
        yield "source", Feature.SOURCES
    if route.sender.endswith("@"):
        yield "a sender without a domain", Feature.SOURCES
