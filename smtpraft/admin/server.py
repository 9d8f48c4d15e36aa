"""The admin API over HTTP.

    GET  /livez /readyz /healthz   probes, without a token
    GET  /metrics                  Prometheus
    GET  /v1/status                this node
    GET  /v1/snapshot              its state, as a file
    /v1/queue                      the mail: see `queue`
    /v1/members, /v1/leader        who belongs, who leads: see `members`
    /v1/kv                         the key-value map: see `keys`

    /leader /follower              probes by role              /, /v1/overview, /v1/events: see `site`

Nothing changes by GET. Who may ask what is `access`'s business; a Unix socket in the data directory is for this user.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import socket
import stat
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager
from typing import Final, Protocol

from aiohttp import web
from prometheus_client import Metric

from smtpraft.admin.access import Access, AccessRole, needed, server_context
from smtpraft.admin.answers import ANSWER_S
from smtpraft.admin.answers import problem as _problem
from smtpraft.admin.gate import Gate, Slots
from smtpraft.admin.keys import KeyHandlers
from smtpraft.admin.loglevel import LogLevel
from smtpraft.admin.members import MemberHandlers, MemberNode
from smtpraft.admin.metrics import CONTENT_TYPE, gauge, render
from smtpraft.admin.non_http import NonHttpFilter
from smtpraft.admin.queue import ACTIONS, QueueHandlers
from smtpraft.admin.token import read_token as read_token_file
from smtpraft.admin.views import JsonObject, status_view
from smtpraft.cluster.network.turns import LoopBudget
from smtpraft.cluster.snapshot.format import encode_file_header
from smtpraft.cluster.snapshot.sender import Copy
from smtpraft.config import AdminSettings, ConfigError, parse_address
from smtpraft.errors import NotReplicated, OutcomeUnknown, SmtpRaftError, Stopped
from smtpraft.spool.client import SpoolClient
from smtpraft.spool.keyclient import KeyValues
from smtpraft.spool.types import MessageNotFound
from smtpraft.tls.layer import shared_buffer
from smtpraft.tls.server import HANDSHAKE_THREADS, ServerLayer

log = logging.getLogger(__name__)

REQUEST_BYTES_MAX: Final = 1024 * 1024  # of a body
LINE_BYTES_MAX: Final = 8190  # of the request line, and of each header field
HEADERS_MAX: Final = 64
CHANGE_S: Final = 14.0  # below the fifteen that `smtpraft member` waits
HEALTH_TIMEOUT_S: Final = 2.0
OLDEST_S: Final = 0.5
SNAPSHOT_BLOCK_BYTES: Final = 256 * 1024
SOCKET_PATH_BYTES_MAX: Final = 107  # unix(7)

_WITHOUT_LIMIT: Final = ("/v1/queue", *(f"/v1/queue/{action}" for action in ACTIONS))  # these limit their steps

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class AdminNode(MemberNode, Protocol):
    """What the API needs of `cluster.Node`."""

    def has_quorum(self) -> bool: ...

    async def read_index(self, *, deadline_s: float = 10.0) -> int: ...

    def snapshot(self) -> AbstractAsyncContextManager[Copy]: ...


class Admin:
    """Answers for one node. `draining` is set by the daemon when it begins to stop; `ready` says whether a majority
    is in contact, or was until a moment ago.
    """

    def __init__(
        self,
        settings: AdminSettings,
        node: AdminNode,
        client: SpoolClient,
        keys: KeyValues,
        *,
        ready: Callable[[], bool],
        digest: Callable[[], tuple[str, int]],
        compiled: bool,
        compiled_parts: Mapping[str, bool],
        workers: Callable[[], Sequence[JsonObject]] = list,
        lane: Callable[[], JsonObject] = dict,
        metrics: Sequence[Callable[[], Iterable[Metric]]] = (),
        routes: Sequence[web.RouteDef] = (),
        token: bytes = b"",
        data_dir: str = "",
        log_level: LogLevel | None = None,
    ) -> None:
        address = parse_address(settings.listen)
        read_token = read_token_file(settings.read_token_file, "read_token_file") if settings.read_token_file else b""
        self._access = Access(settings, token, read_token)
        if self._access.open_to_this_machine and not address.is_loopback:
            raise ConfigError(
                f"admin.listen = {settings.listen!r} is reachable from other machines; set admin.token_file"
            )
        self._context = server_context(settings)
        self._socket_path = os.path.join(data_dir, settings.socket) if settings.socket else ""
        self._more = tuple(routes)
        self.draining = False
        self._address = address
        self._node = node
        self._client = client
        self._key_handlers = KeyHandlers(keys)
        self._member_handlers = MemberHandlers(node)
        self._ready = ready
        self._digest = digest
        self._compiled = (compiled, compiled_parts)
        self._workers = workers
        self._lane = lane
        self._metrics = metrics
        self._data_dir = data_dir
        self._log_level = log_level
        self._non_http = NonHttpFilter()
        self._runner: web.AppRunner | None = None
        self._listener: asyncio.Server | None = None
        self._slots = Slots()
        self._turns = LoopBudget()
        self._tls_threads = ThreadPoolExecutor(HANDSHAKE_THREADS, thread_name_prefix="admin-tls")  # begun when needed
        self._tls_buffer = shared_buffer()
        self._socket_made = 0  # its inode

    async def start(self) -> None:
        """Listen.

        Raises:
            OSError: the address cannot be had.
        """
        app = web.Application(middlewares=[self._watch, self._guard], client_max_size=REQUEST_BYTES_MAX)
        app.add_routes(
            [
                web.get("/livez", self._livez),
                web.get("/readyz", self._readyz),
                web.get("/healthz", self._healthz),
                web.get("/leader", self._leader),
                web.get("/follower", self._follower),
                web.get("/metrics", self._get_metrics),
                web.get("/v1/status", self._get_status),
                web.get("/v1/snapshot", self._get_snapshot),
                *QueueHandlers(self._client).routes(),
                *self._key_handlers.routes(),
                *self._member_handlers.routes(),
                *self._more,
                *(self._log_level.routes() if self._log_level is not None else ()),
            ]
        )
        self._non_http.install()
        self._runner = web.AppRunner(
            app,
            access_log=None,
            handle_signals=False,
            shutdown_timeout=1.0,
            max_line_size=LINE_BYTES_MAX,
            max_field_size=LINE_BYTES_MAX,
            max_headers=HEADERS_MAX,
            auto_decompress=False,  # a body is read before any token is checked, and may inflate a thousandfold
        )
        await self._runner.setup()
        loop = asyncio.get_running_loop()
        self._turns.start(loop)
        self._listener = await loop.create_server(
            self._connection, self._address.host, self._address.port, reuse_address=True
        )
        if self._socket_path:
            await self._listen_here()

    def _connection(self) -> asyncio.BaseProtocol:
        """Return the protocol for a new connection. The loop's own TLS would sign on the loop, and count nothing."""
        assert self._runner is not None
        assert self._runner.server is not None
        gate = Gate(self._slots, self._turns, self._runner.server)
        if self._context is None:
            return gate
        return ServerLayer(gate, self._context, self._tls_buffer, self._tls_threads, lambda *_: None, self._turns)

    async def _listen_here(self) -> None:
        """Open the Unix socket: for whoever may enter the data directory, that is, this user."""
        assert self._runner is not None
        path = self._socket_path
        if len(os.fsencode(path)) > SOCKET_PATH_BYTES_MAX:
            log.warning("no Unix socket: its path is too long path=%r; set admin.socket to a shorter one", path)
            return
        _make_room(path)
        try:
            await web.UnixSite(self._runner, path).start()
        except OSError as error:  # the loops do not say which of the listeners it was
            raise OSError(error.errno, f"{os.strerror(error.errno or 0)}: see admin.socket", path) from None
        os.chmod(path, 0o600)
        self._socket_made = os.lstat(path).st_ino

    def routes(self) -> list[tuple[str, str]]:
        """Return method and path of all that is answered."""
        assert self._runner is not None
        resources = self._runner.app.router.resources()
        return [(r.method, res.get_info().get("path") or res.get_info()["formatter"]) for res in resources for r in res]

    def set_token(self, token: bytes) -> None:
        """Ask for another token from now on. A node that asked for none goes on so, and the other way round."""
        self._access.set_token(token)

    async def stop(self) -> None:
        """Close the listener and what is left of connections."""
        if self._listener is not None:
            self._listener.close()
        self._slots.close_silent()
        self._tls_threads.shutdown(wait=False, cancel_futures=True)
        if self._runner is not None:
            await self._runner.cleanup()
        if self._socket_made:
            with contextlib.suppress(OSError):  # gone already: from 3.13 on asyncio does it
                if os.lstat(self._socket_path).st_ino == self._socket_made:
                    os.unlink(self._socket_path)
        self._non_http.remove()

    @property
    def address(self) -> tuple[str, int]:
        """Host and port in use, also when the setting asked for any port."""
        assert self._listener is not None
        host, port = self._listener.sockets[0].getsockname()[:2]
        return host, port

    @web.middleware
    async def _watch(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Tell the connection's gate how far the request is, and charge the handler's time to the port."""
        gate = request.transport
        if not isinstance(gate, Gate):
            return await handler(request)
        gate.request_began()
        request.content.on_eof(gate.request_received)
        try:
            if self._turns.is_spent:
                await self._turns.next_turn()
            return await self._turns.metered(handler(request))
        finally:
            gate.request_answered()

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            self._access.check(request)
            if isinstance(request.transport, Gate) and needed(request.method, request.path) is not AccessRole.NOBODY:
                request.transport.request_authorized()
            async with asyncio.timeout(_patience_s(request.path)):
                return await handler(request)
        except web.HTTPException as error:
            if error.status < 400 or error.content_type == "application/json":
                raise
            answer = _problem(error.status, error.reason.lower())
            if "Allow" in error.headers:
                answer.headers["Allow"] = error.headers["Allow"]  # RFC 9110 §15.5.6
            return answer
        except MessageNotFound:
            return _problem(404, "no such message in the queue")
        except NotReplicated as error:
            return _problem(503, str(error) or "the cluster did not take it", "not-replicated")
        except (OutcomeUnknown, TimeoutError) as error:
            if isinstance(error, TimeoutError) and not request.content.is_eof():
                return _problem(408, "the body of the request did not arrive in time")
            if request.method in ("GET", "HEAD"):
                return _problem(
                    503, "no majority answered in time; ?linearizable=0 is what this node knows", "not-replicated"
                )
            return _problem(
                503,
                "no majority answered in time; the command may still take effect, and may be repeated",
                "outcome-unknown",
            )
        except Stopped:
            return _problem(503, "this node is stopping", "stopping")
        except SmtpRaftError as error:
            return _problem(409, str(error))

    async def _leader(self, request: web.Request) -> web.Response:
        leads = self._node.status().role == "leader" and self._node.has_quorum() and not self.draining
        return web.Response(text="leader\n" if leads else "not the leader\n", status=200 if leads else 503)

    async def _follower(self, request: web.Request) -> web.Response:
        status = self._node.status()
        follows = status.role == "follower" and bool(status.leader_id) and status.has_quorum and not self.draining
        return web.Response(text="follower\n" if follows else "no follower\n", status=200 if follows else 503)

    async def _livez(self, request: web.Request) -> web.Response:
        return web.Response(text="ok\n")

    async def _readyz(self, request: web.Request) -> web.Response:
        room = self._node.status().disk not in ("full", "read-only")
        checks = {"quorum": self._ready(), "room": room, "not-draining": not self.draining}
        for excluded in request.query.getall("exclude", []):
            checks.pop(excluded, None)
        ready = all(checks.values())
        if "verbose" in request.query:
            lines = [f"[{'+' if good else '-'}]{name} {'ok' if good else 'failed'}" for name, good in checks.items()]
            text = "\n".join([*lines, "ok" if ready else "not ready", ""])
        else:
            bad = ", ".join(name for name, good in checks.items() if not good)
            text = "ok\n" if ready else f"not ready: {bad}\n"
        return web.Response(text=text, status=200 if ready else 503)

    async def _healthz(self, request: web.Request) -> web.Response:
        if not request.query.get("quorum"):
            return await self._readyz(request)
        if self.draining:
            return _problem(503, "this node is stopping", "stopping")
        index = await self._node.read_index(deadline_s=HEALTH_TIMEOUT_S)
        return web.json_response({"health": True, "read_index": index})

    async def _get_metrics(self, request: web.Request) -> web.Response:
        # The values are read here, at once, where the parts live; the text is made on a thread.
        families = [family for source in self._metrics for family in source()]
        with contextlib.suppress(TimeoutError):  # the disk hangs: then the other numbers are wanted all the more
            async with asyncio.timeout(OLDEST_S):
                age_s = await self._client.oldest_age_s()
            families.append(gauge("queue_oldest_age_seconds", "Age of the oldest message in the queue.", age_s))
        text = await asyncio.to_thread(render, families, self._data_dir)
        return web.Response(body=text, headers={"Content-Type": CONTENT_TYPE})

    async def _get_status(self, request: web.Request) -> web.Response:
        view = status_view(self._node.status(), self._client.counts(), self._digest(), *self._compiled)
        return web.json_response(
            view | {"draining": self.draining, "lane": self._lane(), "smtp_workers": list(self._workers())}
        )

    async def _get_snapshot(self, request: web.Request) -> web.StreamResponse:
        if request.method == "HEAD":  # RFC 9110 §9.3.2; its length is known once it is made
            return web.Response(headers={"Content-Type": "application/octet-stream"})
        async with self._node.snapshot() as copy:
            log.info("snapshot asked for index=%d bytes=%d", copy.info.index, copy.info.size_bytes)
            header = encode_file_header(copy.info)
            response = web.StreamResponse(headers={"Content-Type": "application/octet-stream"})
            response.content_length = len(header) + copy.info.size_bytes
            file = await asyncio.to_thread(open, copy.path, "rb")
            try:
                await response.prepare(request)
                await response.write(header)
                while block := await asyncio.to_thread(file.read, SNAPSHOT_BLOCK_BYTES):
                    await response.write(block)
            finally:
                file.close()
        return response


def _make_room(path: str) -> None:
    """Take away the socket of a run that was killed, and nothing else.

    Raises:
        OSError: something else has this name; with the path.
    """
    try:
        mode = os.lstat(path).st_mode
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(mode):
        raise OSError(errno.EEXIST, "is no socket; move it away, or set admin.socket to another path", path)
    with socket.socket(socket.AF_UNIX) as asking:
        asking.setblocking(False)  # it answers at once, or nobody listens
        if asking.connect_ex(path) in (0, errno.EAGAIN, errno.EINPROGRESS):
            raise OSError(errno.EADDRINUSE, "another process listens there; set admin.socket to another path", path)
    os.unlink(path)


def _patience_s(path: str) -> float | None:
    """Return how long a request may take: what streams as long as it needs, what asks all nodes longer."""
    if path.endswith(("/body", "/snapshot", "/events")) or path in _WITHOUT_LIMIT:
        return None
    return CHANGE_S if path.startswith("/v1/members/") or path.endswith(("/trace", "/where")) else ANSWER_S
