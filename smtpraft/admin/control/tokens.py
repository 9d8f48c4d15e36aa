"""The routes of named tokens. Only the Unix socket adds one, or a holder could make its own successor."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Annotated, Literal

from aiohttp import web
from msgspec import Meta, Struct

from smtpraft.admin.answers import ApiError
from smtpraft.admin.caller import OUTCOMES, caller_of
from smtpraft.admin.requests import FieldRule, ReadQuery
from smtpraft.admin.routes import ALL_NODES_S, AccessRole, Handlers, get, post
from smtpraft.admin.tracing.search import TEXT_CHARS_MAX, FilterView
from smtpraft.admin.views import Time, doc
from smtpraft.control.named_tokens import NamedTokens, token_name
from smtpraft.spool.keyvalues import KeyConflict
from smtpraft.spool.recordclient import LevelTooLow, Records

_Name = Annotated[str, Meta(examples=["ann"]), FieldRule("send $name, the name of a token", after=token_name)]
_Login = Annotated[str, doc("With the role `outcomes`: the login whose events the token sees. Otherwise empty.")]


class TokenRequest(Struct):
    """A token's name."""

    name: _Name


class AddTokenRequest(TokenRequest):
    """A new token."""

    role: Annotated[
        Literal["read", "helpdesk", "operate", "outcomes"], FieldRule("$name is read, helpdesk, operate or outcomes")
    ]
    login: Annotated[_Login, Meta(max_length=TEXT_CHARS_MAX)] = ""


class WhoView(Struct):
    """A client and its role."""

    name: Annotated[str, doc("The name of its token. Empty for any other credential.")]
    role: Annotated[str, doc("`read`, `helpdesk`, `operate` or `outcomes`.")]
    login: _Login


class TokenView(WhoView):
    """A token, without its secret."""

    created: Time


class TokensView(Struct):
    """All named tokens."""

    tokens: list[TokenView]


class ChangedTokenView(WhoView):
    """A token that was added or revoked."""

    unconfirmed: Annotated[list[str], doc("The members that did not answer. They learn of it when they catch up.")]


class NewTokenView(ChangedTokenView):
    """A new token. It cannot be read again."""

    token: str


@dataclass(frozen=True, slots=True)
class TokenHandlers(Handlers):
    """Serves `/v1/tokens` and `/v1/whoami`."""

    tag = "service"

    tokens: NamedTokens
    records: Records
    catch_up_all: Callable[[], Awaitable[list[str]]]
    """See `PeopleHandlers`."""
    is_open: Callable[[], bool]
    """True if this node's API asks for no credentials."""

    @get("/v1/whoami", AccessRole.READ, tag="page")
    async def who_am_i(self, request: web.Request) -> WhoView:
        """Show the client's role, and the name of its token."""
        caller = caller_of(request)
        return WhoView(caller.name, caller.role, caller.login)

    @get("/v1/tokens", AccessRole.OPERATE)
    async def list_tokens(self, query: ReadQuery) -> TokensView:
        """List the named tokens."""
        if query.is_linearizable:
            await self.records.catch_up()
        return TokensView([TokenView(each.name, each.role, each.login, each.created) for each in self.tokens.listed()])

    @post("/v1/tokens/add", AccessRole.MACHINE, errors=(409,), timeout_s=ALL_NODES_S)
    async def add_token(self, body: AddTokenRequest) -> NewTokenView:
        """Make a named token that works on all nodes."""
        login = FilterView(user=body.login).mail_query(()).user
        if bool(login) != (body.role == OUTCOMES):
            raise ApiError(400, "the role outcomes needs a login, and no other role takes one")
        if self.is_open():
            text = "this node's API is open to every user of its machine, so a role would limit nobody"
            raise ApiError(409, f"{text}: first run `smtpraft secret new-token`", "open")
        try:
            token = await self.tokens.add(body.name, body.role, login, time.time())
        except KeyConflict:
            raise ApiError(409, f"the token {body.name} exists: revoke it, or choose another name", "exists") from None
        except LevelTooLow as error:
            raise ApiError(409, str(error), "older-release") from None
        return NewTokenView(body.name, body.role, login, await self.catch_up_all(), token)

    @post("/v1/tokens/revoke", errors=(404,), timeout_s=ALL_NODES_S)
    async def revoke_token(self, body: TokenRequest) -> ChangedTokenView:
        """Revoke a named token on all nodes, and end its open requests."""
        await self.records.catch_up(with_mail=False)
        if (token := self.tokens.get(body.name)) is None:
            raise ApiError(404, f"there is no token {body.name}: see `smtpraft token list`")
        await self.tokens.revoke(body.name)
        return ChangedTokenView(token.name, token.role, token.login, await self.catch_up_all())
