"""Parse the JSON body and the query string of a request into a `msgspec.Struct`.

Fields are converted one at a time, in the order of their declaration, so that each can have its own error text (see
`FieldRule`). The first invalid field is answered with 400. Unknown fields are ignored, unless the struct sets
`forbid_unknown_fields`.
"""

from __future__ import annotations

import typing
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache
from typing import Annotated, Any, Final, Literal, TypeVar

import msgspec
from aiohttp import web
from msgspec import UNSET, Meta, Struct
from msgspec.structs import FieldInfo

from smtpraft.admin.answers import ApiError
from smtpraft.admin.views import doc

PAGE_ITEMS: Final = 100
PAGE_ITEMS_MAX: Final = 1000

_Request = TypeVar("_Request", bound=Struct)


@dataclass(frozen=True, slots=True)
class FieldRule:
    """An optional annotation of a request field, for what its type and its `Meta` cannot express.

    Do not write a lambda inside a field's annotation: it is evaluated later, without the module's global names.
    """

    error: str = ""
    """The error text if the field is invalid or missing, with `$name` for its name. The default is msgspec's text."""
    ignore_invalid: bool = False
    """Use the field's default instead of an invalid value."""
    before: Callable[[Any], object] | None = None
    """Converts the raw value before its type is checked. If it returns `UNSET`, the field counts as absent."""
    after: Callable[[Any], object] | None = None
    """Checks or normalizes the typed value. The text of a `ValueError` becomes the error text; it may begin with
    `$name`."""


IGNORE_INVALID: Final = FieldRule(ignore_invalid=True)


def needs_one_of(*names: str) -> Meta:
    """Return the annotation that documents a body as needing one of these fields. The handler enforces it."""
    return Meta(extra_json_schema={"anyOf": [{"required": [name]} for name in names]})


def empty_as_absent(value: object) -> object:
    """A `FieldRule.before` that treats "", null, 0 and other false values as a missing field."""
    return value or UNSET


def decimal(text: str, digits_max: int) -> int | None:
    """Return `text` as a number, or None unless it consists of 1 to `digits_max` ASCII digits."""
    return int(text) if text.isascii() and text.isdigit() and len(text) <= digits_max else None


PageSize = Annotated[int, Meta(ge=1, le=PAGE_ITEMS_MAX, description="The maximum number of items on the page.")]
PAGE_SIZE_ERROR: Final = f"limit must be 1 to {PAGE_ITEMS_MAX}"
_LIMIT: Final = FieldRule(PAGE_SIZE_ERROR, before=lambda text: decimal(text, 5))


Linearizable = Annotated[
    Literal["0", "1", "true", "false"],
    doc("0 or false: read this node's copy, which may be stale, without contacting a majority."),
    IGNORE_INVALID,
]


class ReadQuery(Struct, kw_only=True):
    """The query of a read that is linearizable by default."""

    linearizable: Linearizable = "1"

    @property
    def is_linearizable(self) -> bool:
        """True if a majority must confirm the read."""
        return self.linearizable not in ("0", "false")


class PageQuery(ReadQuery, kw_only=True):
    """The query of a list that is returned in pages."""

    after: Annotated[str, doc("`next` of the previous page.")] = ""
    limit: Annotated[PageSize, _LIMIT] = PAGE_ITEMS


async def parse_body(request: web.Request, kind: type[_Request]) -> _Request:
    """Return the request's JSON object as a `kind`. An empty body counts as `{}`.

    Raises:
        ApiError: 400, the body is not a JSON object or a field is invalid.
    """
    try:
        values = await request.json() if request.can_read_body else {}
    except (ValueError, LookupError, RecursionError):  # not JSON, an unknown charset, or nested too deeply
        values = None
    except ConnectionError:  # otherwise aiohttp logs a traceback
        raise ApiError(400, "the connection was closed before the end of the body") from None
    if not isinstance(values, dict):
        raise ApiError(400, "send a JSON object")
    if kind.__struct_config__.forbid_unknown_fields:
        known = sorted(kind.__struct_encode_fields__)
        if unknown := values.keys() - known:
            raise ApiError(400, f"{min(unknown)!r} is not known here; known: {', '.join(known)}")
    return _parse(values, kind, strict=True)


def parse_query(request: web.Request, kind: type[_Request]) -> _Request:
    """Return the request's query as a `kind`. Of a repeated parameter, a list gets all values, others the first.

    Raises:
        ApiError: 400, a parameter is invalid.
    """
    values = {
        field.encode_name: given if typing.get_origin(field.type) is list else given[0]
        for field, _ in _fields(kind)
        if (given := request.query.getall(field.encode_name, None))
    }
    return _parse(values, kind, strict=False)


def _parse(values: Mapping[str, object], kind: type[_Request], *, strict: bool) -> _Request:
    parsed = {}
    for field, rule in _fields(kind):
        value = _parse_field(values.get(field.encode_name, UNSET), field, rule, strict)
        if value is not UNSET:
            parsed[field.name] = value
    return kind(**parsed)


def _parse_field(value: object, field: FieldInfo, rule: FieldRule, strict: bool) -> object:
    """Return the checked value of a field, or `UNSET` if its default applies. The value may be a password."""
    name = field.encode_name
    if value is not UNSET and rule.before is not None:
        value = rule.before(value)
    if value is UNSET:
        if field.required:
            raise ApiError(400, rule.error.replace("$name", name) or f"{name} is missing")
        return UNSET
    try:
        value = msgspec.convert(value, field.type, strict=strict)
    except ValueError as error:  # a ValidationError, or a UnicodeEncodeError for a lone surrogate
        if rule.ignore_invalid:
            return UNSET
        raise ApiError(400, rule.error.replace("$name", name) or f"{name}: {error}") from None
    try:
        return value if rule.after is None else rule.after(value)
    except ValueError as error:
        text = str(error)
        raise ApiError(400, text.replace("$name", name, 1) if text.startswith("$name") else text) from None


@cache
def _fields(kind: type[Struct]) -> list[tuple[FieldInfo, FieldRule]]:
    return [(field, _find_rule(field.type) or FieldRule()) for field in msgspec.structs.fields(kind)]


def _find_rule(annotation: object) -> FieldRule | None:
    """Return the rule in an annotation. It may be nested, as in `Annotated[str, rule] | UnsetType`."""
    if isinstance(annotation, FieldRule):
        return annotation
    return next(filter(None, map(_find_rule, typing.get_args(annotation))), None)
