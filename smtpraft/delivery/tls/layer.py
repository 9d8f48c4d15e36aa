"""TLS to a server: what a client adds to the layer that both ends share, the final dot above all."""

from __future__ import annotations

import asyncio
import ssl
import sys
from concurrent.futures import Executor
from functools import partial
from typing import Any, Final, cast

from smtpraft.delivery.tls.demand import NAMES_MAX
from smtpraft.tls.layer import RECORD_BYTES_MAX, TlsLayer

_DER: Final = 2  # _ssl.ENCODING_DER


class ClientLayer(TlsLayer):
    """One TLS connection, as the client of it. `shake_hands` first."""

    def __init__(
        self, session: asyncio.Protocol, context: ssl.SSLContext, server_name: str, buffer: memoryview
    ) -> None:
        """`server_name` is what the server is asked for (SNI); "": nothing."""
        wrap = partial(context.wrap_bio, server_hostname=server_name or None)
        super().__init__(asyncio.get_running_loop(), session, wrap, buffer)
        self._is_sealed = False

    async def shake_hands(self, transport: asyncio.Transport, threads: Executor) -> None:
        """Take the connection over from its protocol, and agree on keys with the server.

        Raises:
            ssl.SSLError: they cannot agree, or the server's certificate was refused.
            ConnectionError: the server left.
        """
        over: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def agreed(error: Exception | None) -> None:
            if over.done():
                return  # nobody waits any more
            if error is None:
                over.set_result(None)
            else:
                over.set_exception(error)

        self.begin(transport, threads, agreed)
        await over

    @property
    def chain(self) -> list[bytes]:
        """The server's certificate, and those that it sent to vouch for it; in DER, not checked."""
        if sys.version_info >= (3, 13):
            return self.connection.get_unverified_chain()
        inner: Any = self.connection
        chain = inner._sslobj.get_unverified_chain()  # what 3.13 made public
        return [certificate.public_bytes(_DER) for certificate in chain or ()]

    def names(self, *, with_common_name: bool) -> list[str]:
        """Return the alternative names of the verified certificate; `with_common_name`: its CN if it has none."""
        found = cast("dict[str, Any]", self.connection.getpeercert() or {})
        names = [name for kind, name in found.get("subjectAltName", ()) if kind in ("DNS", "IP Address")]
        if names or not with_common_name:
            return names[:NAMES_MAX]
        subject = [field for part in found.get("subject", ()) for field in part]
        return [name for kind, name in subject if kind == "commonName"][:NAMES_MAX]

    def seal(self, data: bytes) -> bytes:
        """Return `data` as one record, which the caller writes to the socket; nothing else leaves until `unseal`.

        The server cannot use a record before it has the last byte. What was written before has left this layer. Nothing
        is returned if the connection is over.
        """
        assert len(data) <= RECORD_BYTES_MAX
        assert not self._is_sealed
        self._is_sealed = True
        self._encrypt(data)
        return self._outgoing.read()

    def unseal(self) -> None:
        """The sealed record has left."""
        self._is_sealed = False
        self._flush()

    def _flush(self) -> None:
        if not self._is_sealed:
            super()._flush()
