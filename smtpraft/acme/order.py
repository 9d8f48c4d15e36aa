"""The child process that orders one certificate (RFC 8555 §7.4): `python -m smtpraft.acme.order DESCRIPTOR`.

It talks to the authority through certbot's library, and to the node as `messages.py` describes. It reads and writes
none of the node's files.
"""

from __future__ import annotations

import contextlib
import resource
import signal
import socket
import ssl
import sys
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec
import requests
from acme import challenges, client, errors, messages
from josepy.jwa import ES256
from josepy.jwk import JWK

from smtpraft._version import __version__
from smtpraft.acme.messages import (
    ORDER_S,
    FailureKind,
    IssuedChain,
    OrderFailure,
    OrderRequest,
    PendingChallenges,
    quoted,
)
from smtpraft.keyfiles.pem import file_of

REQUEST_S: Final = 30
NONCE_TRIES: Final = 10
MEMORY_BYTES_MAX: Final = 512 * 1024 * 1024  # the library reads a response of any size
_HTTP_REMEDY: Final = (
    "each address of the name in DNS must lead to a running node with [acme], and port 80 must be open to the internet"
)
_ACCOUNT_REMEDY: Final = "if the account was closed, delete acme/account.key in the data directory"
_CHALLENGE_REMEDIES: Final = {
    "dns": "publish an A or AAAA record for the name; `smtpraft dns` lists the records",
    "caa": "allow this authority in the domain's CAA record",
}
_REMEDIES: Final = {
    "accountDoesNotExist": _ACCOUNT_REMEDY,
    "badCSR": "use another kind of key in tls.key_file",
    "badPublicKey": "use another key in tls.key_file",
    "caa": _CHALLENGE_REMEDIES["caa"],
    "externalAccountRequired": "choose an authority that needs no external account binding",
    "invalidContact": "correct acme.contact",
    "rateLimited": "wait: the node tries again when the authority allows it",
    "rejectedIdentifier": "correct smtp.hostname or acme.names",
    "unauthorized": _ACCOUNT_REMEDY,
    "unsupportedContact": "correct acme.contact",
}


class _Network(client.ClientNetwork):
    """The library's HTTP client, which repeats a request with a bad nonce only once (RFC 8555 §6.5)."""

    def post(self, *args: Any, **kwargs: Any) -> requests.Response:
        for _ in range(NONCE_TRIES - 1):
            try:
                return super().post(*args, **kwargs)
            except messages.Error as error:
                if error.code != "badNonce":
                    raise
        return super().post(*args, **kwargs)


class _Order:
    """One attempt to get a certificate."""

    def __init__(self, request: OrderRequest, roots: str, serve: Callable[[list[str]], None]) -> None:
        self._request = request
        self._serve = serve
        self._key = JWK.load(request.account_key)
        self._network = _Network(self._key, alg=ES256, user_agent=f"smtpraft/{__version__}", timeout=REQUEST_S)
        if roots:
            self._network.verify_ssl = roots  # type: ignore[assignment]  # passed to requests, which takes a path
        self._network.session.hooks["response"].append(self._note_response)
        self._retry_after_s = 0
        self._is_counted = False  # against the authority's limits

    def run(self) -> IssuedChain | OrderFailure:
        try:
            return IssuedChain(self._order().encode())
        except errors.ValidationError as error:
            return OrderFailure(FailureKind.CHALLENGE, _challenge_problem(error.failed_authzrs[0].body))
        except errors.IssuanceError as error:
            return self._refusal(error.error)
        except messages.Error as error:
            return self._refusal(error)
        except requests.exceptions.SSLError as error:
            return self._outage(_first_cause(error), "for a private authority, set acme.ca_file; check the clock")
        except Exception as error:  # the library reports a bad connection or response with errors of many types
            remedy = "check acme.directory, and that this machine can resolve its name and connect to it"
            return self._outage(_first_cause(error), remedy)

    def _order(self) -> str:
        directory = client.ClientV2.get_directory(self._request.directory, self._network)
        authority = client.ClientV2(directory, self._network)
        self._log_in(authority)
        order = authority.new_order(self._request.csr)
        self._is_counted = True
        pending = [_http_challenge(each.body) for each in order.authorizations if _is_pending(each.body)]
        if pending:
            self._serve([each.chall.validation(self._key) for each in pending])
        for each in filter(_is_pending, pending):
            authority.answer_challenge(each, each.chall.response(self._key))
        return str(authority.poll_and_finalize(order).fullchain_pem)

    def _log_in(self, authority: client.ClientV2) -> None:
        """Make the account, or find it and update its contact. The configuration has accepted the terms."""
        wanted = messages.NewRegistration.from_data(email=self._request.contact or None, terms_of_service_agreed=True)
        try:
            authority.new_account(wanted)
        except errors.ConflictError as existing:
            known = messages.RegistrationResource(uri=existing.location, body=messages.Registration())
            account = authority.query_registration(known)
            if account.body.contact != wanted.contact:
                authority.update_registration(account, messages.Registration(contact=wanted.contact))

    def _note_response(self, response: requests.Response, **_: object) -> None:
        asked = response.headers.get("Retry-After", "")
        self._retry_after_s = int(asked[:9]) if not response.ok and asked.isdecimal() else 0

    def _refusal(self, error: messages.Error) -> OrderFailure:
        if error.code == "serverInternal":
            return self._outage(error.detail, "see the authority's status page")
        remedy = _REMEDIES.get(error.code or "", "see the authority's documentation")
        problem = f"the authority refused the order: {quoted(f'{error.code or error.typ}: {error.detail}')}; {remedy}"
        return OrderFailure(FailureKind.REFUSED, problem, self._retry_after_s)

    def _outage(self, reason: object, remedy: str) -> OrderFailure:
        kind = FailureKind.REFUSED if self._is_counted else FailureKind.UNREACHABLE
        problem = f"no usable answer from {self._request.directory}: {quoted(reason)}; {remedy}"
        return OrderFailure(kind, problem, self._retry_after_s)


def _is_pending(body: messages.Authorization | messages.ChallengeBody) -> bool:
    return bool(body.status == messages.STATUS_PENDING)


def _http_challenge(authorization: messages.Authorization) -> messages.ChallengeBody:
    for each in authorization.challenges:
        if isinstance(each.chall, challenges.HTTP01):
            return each
    raise errors.Error(f"it offers no HTTP-01 challenge for {authorization.identifier.value}")


def _challenge_problem(authorization: messages.Authorization) -> str:
    error = next(each.error for each in authorization.challenges if each.error is not None)
    remedy = _CHALLENGE_REMEDIES.get(error.code or "", _HTTP_REMEDY)
    return f"the authority could not validate {quoted(f'{authorization.identifier.value}: {error.detail}')}; {remedy}"


def _first_cause(error: BaseException) -> str:
    """Return the error at the bottom of the chain: requests wraps "Connection refused" in three others."""
    while (cause := error.__cause__ or error.__context__) is not None:
        error = cause
    return str(error) or type(error).__name__


@contextlib.contextmanager
def _roots_path(authorities: str) -> Iterator[str]:
    """Yield the path of the root certificates to trust, or "" for those of certifi if the system has none."""
    if not authorities:
        system = ssl.get_default_verify_paths()
        yield system.cafile or system.capath or ""
        return
    with file_of(authorities.encode()) as path:
        yield path


def main(descriptor: int) -> None:
    """Carry out the order that the node sends over the socket `descriptor`."""
    signal.alarm(int(2 * ORDER_S))  # the node kills this process sooner, unless the node has died
    with contextlib.suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    with socket.socket(fileno=descriptor) as link, link.makefile("rb") as lines, contextlib.suppress(ConnectionError):

        def serve(authorizations: list[str]) -> None:
            link.sendall(msgspec.json.encode(PendingChallenges(authorizations)) + b"\n")
            if not lines.readline():
                raise SystemExit  # the node has ended

        if line := lines.readline():
            request = msgspec.json.decode(line, type=OrderRequest)
            with _roots_path(request.authorities) as roots:
                result = _Order(request, roots, serve).run()
            link.sendall(msgspec.json.encode(result) + b"\n")


if __name__ == "__main__":
    main(int(sys.argv[1]))
