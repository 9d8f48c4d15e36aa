"""Logs in at a smart host with AUTH PLAIN (RFC 4616) or LOGIN, whichever it offers. Used only inside TLS.

A password in a file is read for each login, so a change takes effect at once and it does not stay in memory. One that
the cluster stores is part of the destination, so a change closes the old connections and retries the waiting mail.
"""

from __future__ import annotations

import logging
from base64 import b64encode
from collections.abc import Awaitable, Callable, Collection
from typing import Final, NamedTuple

from smtpraft.config import ConfigError
from smtpraft.delivery.attempt import TEXT_CHARS_MAX, Answer, Concern, DestinationFailed, Reply, Verdict, deferred, gone
from smtpraft.keyfiles import secrets
from smtpraft.keyfiles.files import UnreadableFile, UnusableFile

log = logging.getLogger(__name__)

AUTH: Final = "AUTH"
REFUSED_STATUS: Final = "4.7.8"  # RFC 4954 §6 has 5.7.8, but our configuration is at fault, not the mail
LINE_BYTES_MAX: Final = 512  # RFC 4954 §4: the limit of a command with its initial response
QUOTED_BYTES_MIN: Final = 8  # a shorter password may be a word of the reply, and masking that would reveal it


class Login(NamedTuple):
    """Our credentials at a smart host."""

    user: str
    password_file: str
    secret: str = ""
    """The name of the cluster's secret, in place of `password_file`."""
    password: bytes = b""
    """The value of `secret`; empty if it is unknown."""

    def __repr__(self) -> str:
        """Omit the password, so that it never reaches a log."""
        return f"Login({self.user!r}, {self.password_file or self.secret!r})"

    def read(self) -> bytes:
        """Return the password. Call it on a thread.

        Raises:
            ConfigError: there is none.
        """
        if self.secret and not self.password:
            raise ConfigError(f"the secret {self.secret!r} is missing; run `smtpraft secret set {self.secret}`")
        return self.password or read_password(self.password_file)


def read_password(path: str) -> bytes:
    """Return the password in the file at `path`.

    Raises:
        ConfigError: the file is unreadable or invalid. The message never quotes its content.
    """
    try:
        return secrets.read_password(path).value
    except UnreadableFile as error:
        raise ConfigError(f"password_file: cannot read {path!r}: {error.cause}") from None
    except UnusableFile as error:
        raise ConfigError(f"password_file: {path!r} {error.reason}") from None


async def log_in(
    login: Login, password: bytes, offered: Collection[str], ask: Callable[[bytes], Awaitable[Reply | None]], peer: str
) -> None:
    """Log in at `peer`. `ask` sends a line and returns the reply, or None if there is none.

    Raises:
        DestinationFailed: the login failed. The message never contains the password.
    """
    user = login.user.encode()
    token = b64encode(b"\0" + user + b"\0" + password)
    if "PLAIN" in offered:
        whole = b"AUTH PLAIN " + token + b"\r\n"
        lines = [whole] if len(whole) <= LINE_BYTES_MAX else [b"AUTH PLAIN\r\n", token + b"\r\n"]
    elif "LOGIN" in offered:
        lines = [b"AUTH LOGIN\r\n", b64encode(user) + b"\r\n", b64encode(password) + b"\r\n"]
    else:
        ways = ", ".join(offered) or "none"
        text = f"{peer}: a login needs AUTH PLAIN or LOGIN, and it offers {ways}"
        raise DestinationFailed(deferred(REFUSED_STATUS, text[:TEXT_CHARS_MAX], AUTH))
    for number, line in enumerate(lines, 1):
        reply = await ask(line)
        if reply is None:
            raise DestinationFailed(gone(f"{peer}: no answer to our login", AUTH))
        if not (reply.is_positive if number == len(lines) else reply.is_intermediate):
            said = reply.text
            for sent in (token, b64encode(password), password):  # some servers quote the line that they refuse
                if len(sent) >= QUOTED_BYTES_MIN:
                    said = said.replace(sent.decode("utf-8", "replace"), "(password)")
            text = f"{peer} refused the login of {login.user!r}: {reply.code} {said}"[:TEXT_CHARS_MAX]
            concern = Concern.SITE if reply.code >= 500 else Concern.SESSION
            raise DestinationFailed(Answer(Verdict.DEFERRED, reply.code, REFUSED_STATUS, text, AUTH, concern))
