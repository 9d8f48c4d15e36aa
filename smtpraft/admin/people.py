"""Who may send, which addresses stand for others, and who is locked out.

    GET  /v1/users                        {"users": [{"name", "has_password", "app_passwords", "created", "has_account",
                                          "grants"}], "next"}; users of Dovecot are listed if they have a grant
    POST /v1/users/add                    {"name", "password"}; without a password only app passwords log in
    POST /v1/users/password               {"name", "password"}
    POST /v1/users/delete                 {"name"}
    POST /v1/users/app-passwords/add      {"name", "label"}: makes one, and no other answer ever shows it
    POST /v1/users/app-passwords/delete   {"name", "label"}
    POST /v1/users/grant                  {"name", "address"}: may send as this address, or `@domain`
    POST /v1/users/revoke                 {"name", "address"}
    GET  /v1/aliases                      {"aliases": [{"name", "targets"}], "next"}
    POST /v1/aliases/put                  {"name", "targets"}: these and no others
    POST /v1/aliases/add                  {"name", "targets"}: these too
    POST /v1/aliases/delete               {"name"}, or with "targets" only these
    GET  /v1/bans                         {"bans": [{"network", "since", "until", "failures", "times"}], "next"}
    POST /v1/bans/delete                  {"network"}

Any node answers. Lists come in pages (`limit`, `after`), and `match` leaves out what lacks a text. All of it is for
operators (`access`), since it names people. Passwords come in and are never answered, logged or quoted.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from itertools import islice
from typing import Final

from aiohttp import web

from smtpraft.admin.answers import content, linearizable, problem, refusal
from smtpraft.admin.names import SortedNames
from smtpraft.admin.views import JsonObject
from smtpraft.config import Config, ListenerRole, parse_listener
from smtpraft.logins.bans import Ban, BanError, Bans, UnknownBan
from smtpraft.logins.users import UnknownUser, UserError, UserExists, Users
from smtpraft.mail.mailbox import canonical_address, repaired
from smtpraft.recipients.aliases import Alias, AliasError, Aliases, UnknownAlias
from smtpraft.recipients.grants import GrantError, Grants, UnknownGrant
from smtpraft.spool.keyvalues import KeyConflict
from smtpraft.spool.recordclient import NotYet

log = logging.getLogger(__name__)

PAGE: Final = 100
PAGE_MAX: Final = 1000
TRIES: Final = 5  # of a change of an alias that others change at the same time


class PeopleHandlers:
    """Answers of one node."""

    def __init__(
        self,
        users: Users,
        aliases: Aliases,
        grants: Grants,
        bans: Bans,
        *,
        catch_up: Callable[[], Awaitable[None]],
        submission: Callable[[], JsonObject],
        elsewhere: str = "",
    ) -> None:
        """`catch_up` returns once this node knows what any node had changed before; `submission`: `submission_of`.

        `elsewhere`: whom `auth.users` asks instead of the cluster, if so; people are added there.
        """
        self._users = users
        self._aliases = aliases
        self._grants = grants
        self._bans = bans
        self._sorted = {kind: SortedNames() for kind in ("users", "aliases", "bans")}
        self._catch_up = catch_up
        self._submission = submission
        self._elsewhere = elsewhere

    def routes(self) -> list[web.RouteDef]:
        """Return what to add to an application."""
        return [
            web.get("/v1/users", self._list_users),
            web.post("/v1/users/add", self._add_user),
            web.post("/v1/users/password", self._change_password),
            web.post("/v1/users/delete", self._delete_user),
            web.post("/v1/users/app-passwords/add", self._add_app_password),
            web.post("/v1/users/app-passwords/delete", self._delete_app_password),
            web.post("/v1/users/grant", self._grant),
            web.post("/v1/users/revoke", self._revoke),
            web.get("/v1/aliases", self._list_aliases),
            web.post("/v1/aliases/put", self._put_alias),
            web.post("/v1/aliases/add", self._add_to_alias),
            web.post("/v1/aliases/delete", self._delete_alias),
            web.get("/v1/bans", self._list_bans),
            web.post("/v1/bans/delete", self._delete_ban),
        ]

    # ---- people -----------------------------------------------------------------------------------------------------

    async def _list_users(self, request: web.Request) -> web.Response:
        await self._catch_up_if_asked(request)
        return await self._page(request, "users", (self._users.names(), self._grants.names()), self._user_view)

    async def _add_user(self, request: web.Request) -> web.Response:
        body = await content(request)
        name, password = _login(body), _text(body, "password", "")

        async def add() -> JsonObject:
            self._check_place()
            await self._users.add(name, password)
            log.info("user added name=%r", name)
            return {"name": name, "submission": self._submission()}

        return await _answer(add())

    async def _change_password(self, request: web.Request) -> web.Response:
        body = await content(request)
        name, password = _login(body), _text(body, "password")

        async def change() -> JsonObject:
            self._check_place()
            await self._users.change_password(name, password)
            log.info("user has another password name=%r", name)
            return {"name": name}

        return await _answer(change())

    async def _delete_user(self, request: web.Request) -> web.Response:
        name = _login(await content(request))

        async def delete() -> JsonObject:
            try:
                await self._users.delete(name)
            except UnknownUser:
                if not self._grants.of(name):
                    raise
                await self._grants.revoke_all(name)  # all that the cluster keeps of a user of Dovecot
            log.info("user deleted name=%r", name)
            return {"name": name}

        return await _answer(delete())

    async def _add_app_password(self, request: web.Request) -> web.Response:
        body = await content(request)
        name, label = _login(body), _text(body, "label").strip()

        async def add() -> JsonObject:
            self._check_place()
            password = await self._users.add_app_password(name, label)
            log.info("app password added name=%r label=%r", name, label)
            return {"name": name, "label": label, "password": password, "submission": self._submission()}

        response = await _answer(add())
        response.headers["Cache-Control"] = "no-store"
        return response

    async def _delete_app_password(self, request: web.Request) -> web.Response:
        body = await content(request)
        name, label = _login(body), _text(body, "label").strip()

        async def delete() -> JsonObject:
            await self._users.delete_app_password(name, label)
            log.info("app password deleted name=%r label=%r", name, label)
            return {"name": name, "label": label}

        return await _answer(delete())

    async def _grant(self, request: web.Request) -> web.Response:
        body = await content(request)
        name, address = _login(body), _text(body, "address")

        async def grant() -> JsonObject:
            await self._catch_up()
            if self._lacks_account(name):
                raise UnknownUser(f"there is no user {name}: add it first")
            granted = await self._grants.grant(name, address)
            if self._lacks_account(name):  # a later account of this name must not inherit the grant
                await self._grants.revoke_all(name)
                raise UnknownUser(f"{name} was deleted meanwhile")
            log.info("address granted name=%r address=%r", name, granted)
            return {"name": name, "address": granted, "grants": [*self._grants.of(name)]}

        return await _answer(grant())

    async def _revoke(self, request: web.Request) -> web.Response:
        body = await content(request)
        name, address = _login(body), _text(body, "address")

        async def revoke() -> JsonObject:
            revoked = await self._grants.revoke(name, address)
            log.info("grant revoked name=%r address=%r", name, revoked)
            return {"name": name, "address": revoked, "grants": [*self._grants.of(name)]}

        return await _answer(revoke())

    def _lacks_account(self, name: str) -> bool:
        """True if `name` cannot log in. Of Dovecot's users we cannot tell."""
        return not self._elsewhere and self._users.get(name) is None

    def _check_place(self) -> None:
        if self._elsewhere:
            raise UserError(f"auth.users asks {self._elsewhere} who may log in: change people and passwords there")

    # ---- aliases ----------------------------------------------------------------------------------------------------

    async def _list_aliases(self, request: web.Request) -> web.Response:
        await self._catch_up_if_asked(request)
        return await self._page(request, "aliases", (self._aliases.names(),), self._alias_view, self._alias_texts)

    async def _put_alias(self, request: web.Request) -> web.Response:
        body = await content(request)
        name, targets = _text(body, "name"), _texts(body, "targets")
        return await _answer(self._change_alias(name, lambda _: targets))

    async def _add_to_alias(self, request: web.Request) -> web.Response:
        body = await content(request)
        name, more = _text(body, "name"), _texts(body, "targets")
        return await _answer(self._change_alias(name, lambda targets: [*targets, *more]))

    async def _delete_alias(self, request: web.Request) -> web.Response:
        body = await content(request)
        name = _text(body, "name")
        if "targets" not in body:
            return await _answer(self._change_alias(name, lambda _: []))
        gone = {canonical_address(target) for target in _texts(body, "targets")}

        def without(targets: Sequence[str]) -> list[str]:
            left = [target for target in targets if canonical_address(target) not in gone]
            if len(targets) - len(left) < len(gone):
                strangers = gone - {canonical_address(target) for target in targets}
                raise UnknownAlias(f"{name} does not lead to {', '.join(sorted(strangers))}")
            return left

        return await _answer(self._change_alias(name, without))

    async def _change_alias(self, name: str, change: Callable[[Sequence[str]], list[str]]) -> JsonObject:
        """Have an alias lead to what `change` makes of its targets; without any it goes."""
        for _ in range(TRIES):
            await self._catch_up()
            alias = self._aliases.get(name)
            targets = change(alias.targets if alias is not None else ())
            try:
                if targets:
                    await self._aliases.put(name, targets)
                else:
                    await self._aliases.delete(name)
            except KeyConflict as conflict:  # another operator's change came in between
                refused = conflict
                continue
            return self._alias_changed(name)
        raise refused

    def _alias_changed(self, name: str) -> JsonObject:
        alias = self._aliases.get(name) or Alias(name, [])
        log.info("alias changed name=%r targets=%d", alias.name, len(alias.targets))
        return {"name": alias.name, "targets": alias.targets}

    # ---- bans -------------------------------------------------------------------------------------------------------

    async def _list_bans(self, request: web.Request) -> web.Response:
        await self._catch_up_if_asked(request)
        bans = {ban.network: ban for ban in await asyncio.to_thread(self._bans.list)}
        return await self._page(request, "bans", (tuple(bans),), lambda network: _ban_view(bans[network]))

    async def _delete_ban(self, request: web.Request) -> web.Response:
        network = _text(await content(request), "network")

        async def delete() -> JsonObject:
            await self._bans.delete(network)
            log.info("ban lifted network=%r", network)
            return {"network": network}

        return await _answer(delete())

    # ---- pages ------------------------------------------------------------------------------------------------------

    async def _catch_up_if_asked(self, request: web.Request) -> None:
        if linearizable(request):
            await self._catch_up()

    async def _page(
        self,
        request: web.Request,
        kind: str,
        names: Sequence[Sequence[str]],
        view: Callable[[str], JsonObject | None],
        texts: Callable[[str], Sequence[str]] = lambda name: (name,),
    ) -> web.Response:
        """Answer with what `view` returns of one name after the other; `texts` are those that `match` looks through."""
        text = request.query.get("limit", str(PAGE))
        limit = int(text) if text.isascii() and text.isdigit() and len(text) < 6 else 0
        if not 1 <= limit <= PAGE_MAX:
            return problem(400, f"limit must be 1 to {PAGE_MAX}")
        after, match = request.query.get("after", ""), request.query.get("match", "").lower()

        def page() -> JsonObject:
            """Runs in a thread: there may be 100,000."""
            later = self._sorted[kind].after(after, names)
            matching = (name for name in later if not match or any(match in text.lower() for text in texts(name)))
            found = list(islice(matching, limit + 1))
            views = [view(name) for name in found[:limit]]
            return {
                kind: [one for one in views if one is not None],  # None: deleted a moment ago
                "next": found[limit - 1] if len(found) > limit else None,
            }

        return web.json_response(await asyncio.to_thread(page))

    def _user_view(self, name: str) -> JsonObject | None:
        person, grants = self._users.get(name), self._grants.of(name)
        if person is None and not grants:
            return None
        apps = person.app_passwords if person else []
        return {
            "name": name,
            "has_password": person is not None and person.has_password,
            "app_passwords": [{"label": one.label, "created": one.created_ms / 1000} for one in apps],
            "created": person.created_ms / 1000 if person else None,
            "has_account": person is not None,
            "grants": [*grants],
        }

    def _alias_view(self, name: str) -> JsonObject | None:
        alias = self._aliases.get(name)
        return None if alias is None else {"name": alias.name, "targets": alias.targets}

    def _alias_texts(self, name: str) -> Sequence[str]:
        try:
            return (name, *self._aliases.targets(name))
        except KeyError:
            return ()  # deleted a moment ago


def submission_of(config: Config, server: str) -> JsonObject:
    """Return what a mail program is told to log in: `server`, and `ports`, each with its kind of `tls`."""
    found = {}
    for listener in map(parse_listener, config.smtp.listen):
        role = listener.role_with(has_certificate=bool(config.tls.cert_file))
        if role.takes_logins:
            found[listener.address.port] = "implicit" if role is ListenerRole.SUBMISSIONS else "starttls"
    return {
        "server": server,
        "ports": [{"port": port, "tls": tls} for port, tls in sorted(found.items())],
    }


async def _answer(change: Awaitable[JsonObject]) -> web.Response:
    """Answer with the result of a change, or say why there is none."""
    try:
        return web.json_response(await change)
    except NotYet as error:
        return problem(503, str(error), "older-release")
    except (UnknownUser, UnknownAlias, UnknownGrant, UnknownBan) as error:
        return problem(404, str(error), "not-there")
    except UserExists as error:
        return problem(409, str(error), "exists")
    except KeyConflict:
        return problem(409, "somebody else changed it at this moment: look at it, and try again", "conflict")
    except (UserError, AliasError, GrantError, BanError) as error:
        return problem(400, str(error))


def _text(body: JsonObject, key: str, default: str | None = None) -> str:
    """Return a text of a request. No error quotes it: it may be a password."""
    value = body.get(key, default)
    if not isinstance(value, str) or (not value and default is None):
        raise refusal(web.HTTPBadRequest, f"send {key}, a text")
    return _sound(key, value)


def _login(body: JsonObject) -> str:
    """Return the canonical form of a request's user name."""
    try:
        return canonical_address(repaired(_text(body, "name")))
    except ValueError as error:
        raise refusal(web.HTTPBadRequest, str(error)) from None


def _texts(body: JsonObject, key: str) -> list[str]:
    value = body.get(key)
    if not isinstance(value, list) or not value or not all(isinstance(one, str) for one in value):
        raise refusal(web.HTTPBadRequest, f"send {key}, a list of addresses")
    return [_sound(key, one) for one in value]


def _sound(key: str, text: str) -> str:
    try:
        text.encode()
    except UnicodeEncodeError:
        raise refusal(web.HTTPBadRequest, f"{key} is no Unicode text") from None
    return text


def _ban_view(ban: Ban) -> JsonObject:
    return {
        "network": ban.network,
        "since": ban.since_ms / 1000,
        "until": ban.until_ms / 1000,
        "failures": ban.failures,
        "times": ban.times,
    }
