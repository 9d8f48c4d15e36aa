"""The URL and the settings of a route to a program."""

from __future__ import annotations

from typing import Any

import pytest

from smtpraft.config import ConfigError, RouteSettings
from smtpraft.delivery.routes import Routes, described, parse_destination
from smtpraft.delivery.tls.requirements import Check, Use

URL = "https://app.example.org/mail"
LOGIN = {"user": "app", "password_file": "/app.pass"}


@pytest.mark.parametrize(
    ("written", "name", "host", "port"),
    [
        ("HTTPS://App.Example.org:443/Mail/", "https://app.example.org/Mail/", "app.example.org", 443),
        ("http://web_1", "http://web_1/", "web_1", 80),
        ("http://[::1]:3000/a%20b", "http://[::1]:3000/a%20b", "::1", 3000),
        (
            "https://bücher.example:80/grüße",
            "https://xn--bcher-kva.example:80/gr%C3%BC%C3%9Fe",
            "xn--bcher-kva.example",
            80,
        ),
    ],
)
def test_a_url_has_one_name(written: str, name: str, host: str, port: int) -> None:
    destination = parse_destination(written)
    assert (destination.name, destination.host, destination.port) == (name, host, port)
    assert Routes([RouteSettings("*", written)]).named(name) == destination == parse_destination(name)
    assert described(RouteSettings("*", written)) == f"* to {name}"


@pytest.mark.parametrize(
    ("to", "fields", "said"),
    [
        ([URL, "https://b.example/"], {}, "load balancer"),
        (["lmtp://store", URL], {}, "load balancer"),
        (URL, {"send_as": "a@example.org"}, "send_as belongs to"),
        (URL, {"defer_replies": ["550"]}, "only by HTTP 406"),
        (URL, {**LOGIN, "oauth_url": "https://id.example/", "oauth_client_id": "a"}, "remove the settings of OAuth"),
        (URL, {**LOGIN, "user": "a:b"}, "colon"),
        ("http://app/", {"tls": "required"}, "use https://"),
        ("http://app/", {"tls_fingerprints": ["ab" * 32]}, "use https://"),
        ("http://8.8.8.8/", LOGIN, "clear text"),
        ("http://[::ffff:8.8.8.8]/", LOGIN, "clear text"),
    ],
)
def test_what_cannot_work_is_refused(to: str | list[str], fields: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        Routes([RouteSettings("*", to, **fields)])


@pytest.mark.parametrize(
    ("to", "fields", "use", "check"),
    [
        (URL, {}, Use.REQUIRED, Check.NAMES),
        (URL, {"tls": "unchecked"}, Use.REQUIRED, Check.NOTHING),
        (URL, {"tls_fingerprints": ["ab" * 32]}, Use.REQUIRED, Check.PINNED),
        *(
            (f"http://{host}/", LOGIN, Use.NEVER, Check.NOTHING)
            for host in ("127.0.0.1", "10.0.0.9", "100.64.0.1", "app")
        ),
    ],
)
def test_the_scheme_decides_on_tls(to: str, fields: dict[str, Any], use: Use, check: Check) -> None:
    (destination,) = Routes([RouteSettings("*", to, **fields)]).destinations
    assert (destination.requirements.use, destination.requirements.check) == (use, check)


def test_a_senders_route_for_all_domains_does_not_take_a_programs_mail() -> None:
    routes = Routes([RouteSettings("*", "smtp://relay", sender="ann@a.example"), RouteSettings("b.example", URL)])
    assert str(routes.find("help@b.example", "ann@a.example")) == URL
