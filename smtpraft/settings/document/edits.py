"""What `config set`, `add`, `remove` and `smtpraft domain` change in the document's text. No I/O.

Each function raises ValueError with what to do instead. The nodes check the result as a whole.
"""

from __future__ import annotations

import contextlib
import ipaddress
import re
from collections.abc import Iterator, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from smtpraft.client.toml_file import parse_toml
from smtpraft.config import SETTINGS, Config, FilterSettings, LimitSettings, RouteSettings
from smtpraft.control import editing
from smtpraft.delivery.routes import NO_ROUTE, RouteKind, Routes, parse_destination
from smtpraft.protocols.mail.mailbox import canonical_domain
from smtpraft.protocols.mail.programurl import is_program_url, with_shown_urls
from smtpraft.settings.values import value_of

DOMAINS: Final = "smtp.local_domains"
ROUTES: Final = "delivery.routes"
RECIPIENTS: Final = "smtp.recipients"
_NAME_A_STORE: Final = "name its mail store, as in --mailboxes lmtp://10.0.0.9:24"


class NoSuchItem(ValueError):
    """A list lacks the item to remove."""


def with_value(text: str, name: str, word: str) -> str:
    """Return `text` with a setting's value as the operator has typed it. A unit, as in `50M`, is kept."""
    given, kind = _typed(word), SETTINGS[name].kind
    value = value_of(name, given, kind)
    if value == [] and not word.strip():
        raise ValueError("the value is empty; for an empty list, write []")
    has_unit = kind in (int, float) and isinstance(given, str) and given[-1].isalpha()
    return editing.set_value(text, name, given if has_unit else value)


def with_items(text: str, name: str, words: Sequence[str], *, replaces: bool = False) -> str:
    """Return `text` with further items in a list. With `replaces`, a table replaces the one with its name."""
    items = _List(text, name)
    for given in _each_item(name, words):
        (item,) = _converted(name, [given])
        if not (places := items.find(_identity(name, item))):
            items.add(item)
        elif isinstance(item, msgspec.Struct) and item != items.values[places[0]]:
            if not replaces:
                raise ValueError(f"it has {_shown(items.values[places[0]])} already; --replace replaces that")
            items.splice(places[0], 1, item)
    return items.text()


def without_items(text: str, name: str, words: Sequence[str]) -> str:
    """Return `text` without these items of a list. A table may be named by its `domain` or its `use` alone."""
    items = _List(text, name)
    for given in _each_item(name, words):
        if name in (ROUTES, "delivery.limits") and isinstance(given, str) and "=" not in given:
            places = items.find((canonical_domain(given), ""))
        elif name == ROUTES and isinstance(given, dict) and given.keys() <= {"domain", "sender"}:
            places = items.find(_identity(name, _converted(name, [given | {"to": ""}])[0]))
        else:
            (item,) = _converted(name, [given])
            is_filter = isinstance(item, FilterSettings)  # its `use` alone names its entries for all listeners
            candidates = range(len(items.values)) if is_filter else items.find(_identity(name, item))
            places = [place for place in candidates if _agrees(item, items.values[place])]
        if not places:
            raise NoSuchItem(f"it has no {_shown(given)}; `smtpraft config show --effective` lists what it has")
        for place in reversed(places):
            items.splice(place, 1)
    return items.text()


def parse_store(text: str) -> str:
    """Return the URL of a mail store or a program. `HOST` and `HOST:PORT` mean LMTP."""
    url = text.strip()
    if re.fullmatch(r"([\w.-]+|\[[0-9A-Fa-f:.]+])(:\d+)?", url):
        url = f"lmtp://{url}"
    if url.startswith("/"):
        url = f"lmtp+unix://{url}"
    destination = parse_destination(url)
    if destination.mx or destination.transport is RouteKind.DISCARD:
        raise ValueError(f"{text!r} is not a mail store: write its LMTP address, as in lmtp://10.0.0.9:24")
    return url


def with_domain(text: str, domain: str, mailboxes: Sequence[str]) -> str:
    """Return `text` with a canonical `domain` as a local one, and with a route for it if it needs one.

    Without `mailboxes`, its mail goes where a route sends it by name, or else where that of all other domains goes.
    """
    domains = _List(text, DOMAINS)
    others = {canonical_domain(each) for each in domains.values} - {domain}
    if not domains.find(domain):
        domains.add(domain)
    elif not mailboxes:
        return text
    routes = _List(domains.text(), ROUTES)
    table = _RouteTable(routes.values)
    route = table.to_store(domain, mailboxes) if mailboxes else table.like_others(domain, others)
    if route is not None:
        if places := routes.find((domain, "")):
            there = _shown(routes.values[places[0]])
            raise ValueError(f"{domain} has the route {there} already; change that with `smtpraft config edit`")
        routes.add(route)
    text = routes.text()
    is_smtp_store = any(parse_destination(parse_store(each)).transport is RouteKind.SMTP for each in mailboxes)
    if route is not None and is_smtp_store and editing.written(text, RECIPIENTS) in (None, "auto"):
        return editing.set_value(text, RECIPIENTS, "known")  # or unknown addresses would bounce to forged senders
    return text


def without_domain(text: str, domain: str, *, force: bool = False) -> str:
    """Return `text` without a canonical local `domain` and its routes. The routes for any other domain stay."""
    domains = _List(text, DOMAINS)
    if not (places := domains.find(domain)):
        return text
    postmaster = editing.written(text, "smtp.postmaster") or ""
    if not force and canonical_domain(postmaster.rpartition("@")[2]) == domain:
        raise ValueError(f"{postmaster} is the postmaster; first run `smtpraft config set smtp.postmaster ADDRESS`")
    for place in reversed(places):
        domains.splice(place, 1)
    routes = _List(domains.text(), ROUTES)
    for place in reversed(range(len(routes.values))):
        if canonical_domain(routes.values[place].domain) == domain:
            routes.splice(place, 1)
    return routes.text()


def destinations(text: str) -> dict[str, str]:
    """Return where the mail of each local domain goes, by its canonical name."""
    domains, settings = _List(text, DOMAINS).values, _List(text, ROUTES).values
    routes = Routes(settings, local_domains=domains)
    return {canonical_domain(each): str(routes.find(f"postmaster@{each}") or NO_ROUTE) for each in domains}


class _List:
    """A list setting that is being changed. If the text lacks it, it begins with its default."""

    def __init__(self, text: str, name: str) -> None:
        if SETTINGS[name].kind in (bool, int, float, str):
            raise ValueError(f"it is not a list; use `smtpraft config set {name} VALUE`")
        written = editing.written(text, name)
        value: Any = SETTINGS[name].value_in(Config()) if written is None else _converted(name, written)
        self.values: list[Any] = [value] if isinstance(value, str) else list(value)
        self._spelled = written if isinstance(written, list) else list(self.values)
        self._identities = [_identity(name, each) for each in self.values]
        self._text, self._name, self._is_changed = text, name, False

    def find(self, identity: object) -> list[int]:
        """Return the places of the items with this result of `_identity`."""
        return [place for place, each in enumerate(self._identities) if each == identity]

    def add(self, item: object) -> None:
        """Append an item; a route goes before the first one that would take all of its mail."""
        place, new = len(self.values), _identity(self._name, item)
        if isinstance(item, RouteSettings):
            covering = {(domain, sender) for domain in _patterns(new[0]) for sender in _senders(new[1])}
            place = next((at for at, each in enumerate(self._identities) if each in covering), place)
        self.splice(place, 0, item)

    def splice(self, place: int, count: int, *items: object) -> None:
        """Replace `count` items."""
        part = slice(place, place + count)
        self.values[part] = self._spelled[part] = items
        self._identities[part] = [_identity(self._name, item) for item in items]
        self._is_changed = True

    def text(self) -> str:
        """Return the text with the changed list."""
        return editing.set_value(self._text, self._name, self._spelled) if self._is_changed else self._text


class _RouteTable:
    """Chooses the route that a new domain needs: None if the routes serve it as they are."""

    def __init__(self, routes: Sequence[RouteSettings]) -> None:
        self._routes = routes
        self._places = {canonical_domain(route.domain): place for place, route in enumerate(routes) if not route.sender}

    def to_store(self, domain: str, urls: Sequence[str]) -> RouteSettings | None:
        """A further route to a known store gets the TLS settings and the login of the first."""
        if (now := self._of(domain)) is not None and now.domain != "*" and now.urls == list(urls):
            return None
        known = next((route for route in self._routes if route.urls == list(urls) and not route.sender), None)
        return replace(known or RouteSettings("", urls[0] if len(urls) == 1 else list(urls)), domain=domain)

    def like_others(self, domain: str, others: set[str]) -> RouteSettings | None:
        """Domains without a route, such as alias domains, do not count."""
        now = self._of(domain)
        if not self._routes or (now is not None and now.domain != "*"):
            return None
        used = [route for route in map(self._of, others) if route is not None]
        if not used and now is not None and now.urls[0].lower().startswith(("lmtp", "maildir", "http")):
            return None
        stores = {repr(replace(route, domain="", to=route.urls)): route for route in used}
        if len(stores) != 1:
            why = "the other domains have different routes" if stores else "no other domain has a mail store"
            raise ValueError(f"where the mail of {domain} should go is not clear, since {why}: {_NAME_A_STORE}")
        if all(route is now for route in used):
            return None
        url = used[0].urls[0]
        if is_program_url(url):
            raise ValueError(f"the program of another domain would get all mail for {domain}: {_NAME_A_STORE}")
        if url.lower() == "discard:" or (url.lower().startswith("maildir") and "{domain}" not in url):
            raise ValueError(f"{domain} would share {url} with another domain: {_NAME_A_STORE}")
        return replace(used[0], domain=domain)

    def _of(self, domain: str) -> RouteSettings | None:
        """Return the route that a local domain has. That is never `mx:`."""
        place = min((self._places[each] for each in _patterns(domain) if each in self._places), default=None)
        return None if place is None or self._routes[place].urls[0].lower() == "mx:" else self._routes[place]


def _patterns(domain: str) -> list[str]:
    """Return the values of a route's `domain` that cover all of `domain`: itself, each `.parent`, and `*`."""
    return [domain, *(domain[place:] for place, character in enumerate(domain) if character == "."), "*"]


def _senders(sender: str) -> list[str]:
    return [sender, sender.rpartition("@")[2], ""]


def _identity(name: str, item: object) -> Any:
    """Return what two spellings of one item have in common."""
    match item:
        case RouteSettings():
            return canonical_domain(item.domain), item.sender.lower().removeprefix("@")
        case LimitSettings():
            return canonical_domain(item.domain), ""
        case FilterSettings():
            return item.use, frozenset(item.listeners)
        case str() if name in (DOMAINS, "smtp.blocklists"):
            return canonical_domain(item)
        case str() if name == "smtp.unlimited_users":
            return item.lower()
        case str() if name == "smtp.relay_networks":
            with contextlib.suppress(ValueError):
                return ipaddress.ip_network(item)
    return item


def _agrees(given: object, item: object) -> bool:
    """True if `item`, which has the identity of `given`, also has all other fields that `given` sets."""
    fields = editing.plain(given) if isinstance(given, msgspec.Struct) else {}
    return all(getattr(item, key) == value for key, value in fields.items() if key not in ("domain", "sender"))


def _converted(name: str, given: object) -> Any:
    kind = SETTINGS[name].kind
    try:
        return msgspec.convert(value_of(name, given, kind), kind)
    except ValueError as error:
        raise ValueError(str(error).removeprefix("[0]: ")) from None


def _each_item(name: str, words: Sequence[str]) -> Iterator[object]:
    """Yield the items that were typed. Commas part them, unless they may be in a path."""
    for given in map(_typed, words):
        if given == "":
            raise ValueError("an item is empty")
        if isinstance(given, str) and SETTINGS[name].kind in (list[str], list[float]):
            yield from given.replace(",", " ").split()
        else:
            yield from given if isinstance(given, list) else [given]


def _typed(word: str) -> object:
    """Return a table, a list or a quoted text as TOML reads it, and any other word as it is."""
    word = word.strip()
    if any("\ud800" <= character <= "\udfff" for character in word):
        raise ValueError("the value has bytes that are not UTF-8")
    is_address = word.startswith("[") and not word.endswith("]") and "]:" in word
    if is_address or not word.startswith(("{", "[", '"', "'")):
        return word
    try:
        return parse_toml(f"value = {' '.join(word.splitlines()) if word[0] == '{' else word}")["value"]
    except ValueError:
        raise ValueError(f"{word} is not TOML; put each text in \"…\", and the whole in '…' for the shell") from None


def _shown(item: object) -> str:
    return with_shown_urls(editing.as_toml(editing.plain(item)))
