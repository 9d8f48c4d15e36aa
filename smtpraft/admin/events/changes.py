"""Says what a request has changed, and who sent it. Only the fields that `CHANGES` names are quoted: no secret."""

from __future__ import annotations

import re
import socket
import struct
from typing import Final

from aiohttp import web

from smtpraft.admin.access import is_local, names_of

CHANGES: Final = {
    "/v1/queue/hold": "{changed} held",
    "/v1/queue/release": "{changed} released",
    "/v1/queue/delete": "{changed} deleted",
    "/v1/queue/flush": "{changed} retried",
    "/v1/destinations/suspend": "Delivery to {destination} suspended",
    "/v1/destinations/resume": "Delivery to {destination} resumed",
    "/v1/users/add": "User {name} added",
    "/v1/users/import": "User {name} imported",
    "/v1/users/password": "Password of {name} changed",
    "/v1/users/delete": "User {name} deleted",
    "/v1/users/disable": "User {name} disabled",
    "/v1/users/enable": "User {name} enabled",
    "/v1/users/app-passwords/add": "App password of {name} added",
    "/v1/users/app-passwords/delete": "App password of {name} deleted",
    "/v1/users/grant": "{name} may send as {address}",
    "/v1/users/revoke": "{name} may no longer send as {address}",
    "/v1/aliases/put": "Alias {name} set",
    "/v1/aliases/add": "Targets added to the alias {name}",
    "/v1/aliases/delete": "Alias {name}, or targets of it, deleted",
    "/v1/bans/delete": "Ban of {network} lifted",
    "/v1/lists/add": "Entries added to the list {name}",
    "/v1/lists/delete": "List {name}, or entries of it, deleted",
    "/v1/imports/finish": "Import of {table} from {source}",
    "/v1/members/add": "Members added",
    "/v1/members/promote": "{node} promoted",
    "/v1/members/rebuild": "Rebuild of the database of {node} requested",
    "/v1/members/recompute": "Databases with a wrong total accepted",
    "/v1/members/reinstate": "Database of {node} reinstated",
    "/v1/members/remove": "{node} removed",
    "/v1/members/replace": "{node} replaced",
    "/v1/leader/transfer": "Leadership transferred",
    "/v1/certificates/renew": "Certificate ordered",
    "/v1/reload": "Settings reloaded",
    "/v1/config/detach": "The nodes returned to their own files",
    "/v1/dkim/rotate": "Next DKIM key of {domain} made",
    "/v1/dkim/withdraw": "DKIM key of {domain} withdrawn",
    "/v1/dkim/import": "DKIM key {selector} of {domain} imported",
    "/v1/secrets/set": "Secret {name} set",
    "/v1/secrets/delete": "Secret {name} deleted",
    "/v1/secrets/rekey": "Change of the cluster's secret begun",
    "/v1/secrets/rekey/finish": "Change of the cluster's secret finished",
    "/v1/invitations": "Invitation made",
    "/v1/invitations/withdraw": "Invitation withdrawn",
    "/v1/backup/record": "Backup made",
    "/v1/restore/finish": "Delivery allowed after the restore",
}
"""By path. `{changed}` is the number of messages in the answer; any other name is a field of the request."""

FIELD: Final = re.compile(r"\{(\w+)\}")
_CREDENTIALS: Final = struct.Struct("iII")  # unix(7): pid, uid, gid


def describe_change(path: str, body: object, result: object) -> str:
    """Return a line about a request that has succeeded, or "" if it is no event."""
    text, count = CHANGES.get(path, ""), getattr(result, "changed", None)
    if getattr(body, "dry_run", False) or count == 0:
        return ""
    messages = "1 message" if count == 1 else f"{count} messages"
    return FIELD.sub(lambda field: messages if field[1] == "changed" else str(getattr(body, field[1])), text)


def author_of(request: web.Request) -> str:
    """Return the local user, or the address of the client with the name in its certificate."""
    transport = request.transport
    if transport is None or transport.is_closing():
        return request.remote or "a client that has left"
    if is_local(request):
        own = transport.get_extra_info("socket")
        _, uid, _ = _CREDENTIALS.unpack(own.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
        return f"user {uid}" if uid else "root"
    name = min(names_of(transport.get_extra_info("peercert") or {}), default="an operator")
    return f"{name} at {request.remote}"
