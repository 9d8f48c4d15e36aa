"""`smtpraft config adopt`, `export` and `detach`: from the nodes' files to the cluster's document, and back."""

from __future__ import annotations

import itertools
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from smtpraft.cli.settings import remote
from smtpraft.client.api import ApiClient
from smtpraft.client.document import read_document
from smtpraft.config import SETTINGS
from smtpraft.node.settings.loading import ENVIRONMENT_PREFIX, Loaded, load_or_fail
from smtpraft.service import editing

_HEAD: Final = "# The settings that all nodes share. To change them: smtpraft config edit\n\n"


def adopt(client: ApiClient, config_path: str | None) -> remote.Answer:
    """Make the service's settings of a running node the cluster's document; return the result. No file is changed.

    `client` must lead to that node's Unix socket. If the cluster has a document already, the result is `unchanged`.

    Raises:
        CommandError: the file is invalid, or the cluster refuses.
    """
    return remote.change(client, "/v1/config/adopt", text=document_of(load_or_fail(config_path, as_unit=True)))


def document_of(loaded: Loaded) -> str:
    """Return the document for a node's file and environment. Each password is named after its file."""
    text = editing.split(read_document(loaded.path)[0])[1] if loaded.path else ""
    for name, setting in SETTINGS.items():
        if setting.service and loaded.sources[name].startswith(ENVIRONMENT_PREFIX):
            text = editing.set_value(text, name, setting.value_in(loaded.config))
    names: dict[str, str] = {}
    for file in dict.fromkeys(route.password_file for route in loaded.config.delivery.routes if route.password_file):
        stem = re.sub(r"[^A-Za-z0-9._-]+", "-", Path(file).name).strip("._-")[:56] or "relay"
        choices = (f"{stem}-{number}" if number > 1 else stem for number in itertools.count(1))
        names[file] = next(name for name in choices if name not in names.values())
    return _HEAD + _with_passwords(editing.unset(text, "dkim.keys"), "password_file", "password_secret", names)


def _with_passwords(text: str, old: str, new: str, values: Mapping[str, str]) -> str:
    """Return `text` with the field `old` of each route replaced by `new`. `values` maps the one's to the other's."""

    def changed(route: object) -> object:
        if not isinstance(route, dict) or not route.get(old):
            return route
        return {key: value for key, value in route.items() if key != old} | {new: values[route[old]]}

    if not values:
        return text
    routes = editing.written(text, "delivery.routes")
    return editing.set_value(text, "delivery.routes", [*map(changed, routes if isinstance(routes, list) else [routes])])
