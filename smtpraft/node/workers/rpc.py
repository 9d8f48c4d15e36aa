"""Lookups that a worker makes in its node: logins, recipients and limits.

`NodePeople` is the client, which a worker's sessions call. `Responder` is the server, in the node.

    REQUEST    number u64 | request       RESPONSE    number u64 | may_cache u8 | result

`may_cache` marks a favourable verdict that holds until the node advances the generation (`verdicts`).

A SASL exchange (`logins.conversation`) runs in the node, and is identified by the number of its first request.
"""

from __future__ import annotations

import logging
import struct
from collections.abc import Callable
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from smtpraft.logins.bans import network_of
from smtpraft.logins.conversation import Conversation, LoginResult, Step
from smtpraft.node.workers.frames import NUMBER, FrameKind, NodeState, encode
from smtpraft.node.workers.verdicts import VerdictCache
from smtpraft.recipients.result import RecipientAnswer
from smtpraft.runtime.frames import frame
from smtpraft.smtp.services import People

log = logging.getLogger("smtpraft.smtp.workers.questions")


class SaslResponse(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """A client's SASL response. The first request of an exchange also names the mechanism and the client."""

    conversation: int
    response: bytes | None
    mechanism: str = ""
    client: str = ""


class SaslAbort(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """Ends a SASL exchange that the client has abandoned. This request has no response."""

    conversation: int


class Find(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """A call of `Recipients.find`."""

    address: str
    sender: str


class MaySendAs(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """A call of `Recipients.may_send_as`."""

    user: str
    address: str


class IsValid(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """A call of `Logins.is_valid`."""

    user: str
    credential: bytes


class MayPass(msgspec.Struct, array_like=True, frozen=True, tag=6):
    """A call of `Limits.may_pass`."""

    network: str
    sender: str
    recipient: str
    delay_s: float


class TakeRecipient(msgspec.Struct, array_like=True, frozen=True, tag=7):
    """A call of `Limits.take_recipient`."""

    is_login: bool
    name: str
    limit: int


class GiveBack(msgspec.Struct, array_like=True, frozen=True, tag=8):
    """A call of `Limits.give_back`. This request has no response."""

    is_login: bool
    name: str
    period: int
    count: int


Request = SaslResponse | SaslAbort | Find | MaySendAs | IsValid | MayPass | TakeRecipient | GiveBack

_RESPONSE: Final = struct.Struct(">Q?")

_decode_request: Final = msgspec.msgpack.Decoder(Request).decode
_decode_step: Final = msgspec.msgpack.Decoder(Step).decode
_decode_found: Final = msgspec.msgpack.Decoder(RecipientAnswer).decode
_decode_verdict: Final = msgspec.msgpack.Decoder(bool | None).decode
_decode_period: Final = msgspec.msgpack.Decoder(int).decode

GONE_STEP: Final = Step(LoginResult.UNAVAILABLE)
GONE_FOUND: Final = RecipientAnswer("451 4.3.0 Error: the address cannot be looked up, try again later")


class Sender(Protocol):
    """The parts of a `Link` that both ends of the lookups use."""

    @property
    def lost(self) -> bool: ...

    def send(self, *pieces: bytes) -> None: ...

    def flush(self) -> None: ...


class Responder:
    """Answers the requests of one worker, in the node."""

    def __init__(self, people: People, link: Sender) -> None:
        self._people = people
        self._link = link
        self._conversations: dict[int, Conversation] = {}

    def take(self, body: memoryview) -> None:
        """Handle a REQUEST frame. The response is sent now or later.

        Raises:
            ValueError: the body is not a valid request.
        """
        (number,) = NUMBER.unpack_from(body)
        request = _decode_request(body[NUMBER.size :])

        def answer(result: Any) -> None:
            if not self._link.lost:
                head = _RESPONSE.pack(number, self._may_cache(request, result))
                self._link.send(frame(FrameKind.RESPONSE, head + encode(result)))
                self._link.flush()

        match request:
            case SaslResponse(conversation=of):
                self._sasl_step(of, request, answer)
            case SaslAbort(conversation=of):
                if (conversation := self._conversations.pop(of, None)) is not None:
                    conversation.end()
            case Find(address=address, sender=sender):
                recipients = self._people.recipients
                if recipients is None:
                    answer(_unchanged(address))
                else:
                    recipients.find(address, sender, answer)
            case MaySendAs(user=user, address=address):
                recipients = self._people.recipients
                if recipients is None:
                    answer(user == address)
                else:
                    recipients.may_send_as(user, address, answer)
            case IsValid(user=user, credential=credential):
                logins = self._people.logins
                if logins is None:
                    answer(False)
                else:
                    logins.is_valid(user, credential, answer)
            case MayPass() | TakeRecipient() | GiveBack():
                self._ask_limits(request, answer)

    def _may_cache(self, request: Request, result: object) -> bool:
        recipients = self._people.recipients
        if self._people.subscribe is None or recipients is None:
            return False
        match request:
            case Find():
                return result == _unchanged(request.address) and recipients.is_plain_mailbox(request.address)
            case MaySendAs():
                return result is True and recipients.is_own_address(request.user, request.address)
            case IsValid():
                return result is True
            case _:
                return False

    def _ask_limits(self, request: MayPass | TakeRecipient | GiveBack, answer: Callable[[Any], None]) -> None:
        limits = self._people.limits
        if limits is None:
            raise ValueError("this node has no greylist and no limits")
        match request:
            case MayPass():
                limits.may_pass(request.network, request.sender, request.recipient, request.delay_s, answer)
            case TakeRecipient():
                limits.take_recipient(request.is_login, request.name, request.limit, answer)
            case GiveBack():
                limits.give_back(request.is_login, request.name, request.period, request.count)

    def _sasl_step(self, number: int, request: SaslResponse, answer: Callable[[Step], None]) -> None:
        conversation = self._conversations.get(number)
        if conversation is None:
            logins = self._people.logins
            if not request.mechanism or logins is None or request.mechanism not in logins.mechanisms:
                answer(GONE_STEP)
                return
            conversation = self._conversations[number] = logins.converse(request.mechanism, request.client)

        def done(step: Step) -> None:
            if step.outcome is not LoginResult.CHALLENGE:
                self._conversations.pop(number, None)
            answer(step)

        conversation.respond(request.response, done)

    def close(self) -> None:
        """End all SASL exchanges, because the worker has exited."""
        conversations, self._conversations = self._conversations, {}
        for conversation in conversations.values():
            conversation.end()


class _RemoteConversation:
    """A worker's proxy for a SASL exchange that runs in the node."""

    def __init__(self, people: NodePeople, mechanism: str, client: str) -> None:
        self._people = people
        self._mechanism = mechanism
        self._client = client
        self._number = 0

    def respond(self, response: bytes | None, done: Callable[[Step], None]) -> None:
        if self._number:
            request = SaslResponse(self._number, response)
        else:
            self._number = self._people.next_number
            request = SaslResponse(self._number, response, self._mechanism, self._client)
        self._people.ask(request, _decode_step, done, GONE_STEP)

    def end(self) -> None:
        if self._number:
            self._people.ask(SaslAbort(self._number), _decode_step, None, GONE_STEP)


class _Pending(NamedTuple):
    """A request that waits for its response; see `NodePeople.ask`."""

    request: Request
    decode: Callable[[Any], Any]
    done: Callable[[Any], None]
    gone: object
    generation: int


class NodePeople:
    """Implements `Logins`, `Recipients` and `Limits` in a worker, from cached verdicts or by requests to the node."""

    def __init__(self, link: Sender, state: Callable[[], NodeState], verdicts: VerdictCache) -> None:
        """`state` returns the latest state that the node has sent."""
        self._link = link
        self._state = state
        self._verdicts = verdicts
        self._last = 0
        self._waiting: dict[int, _Pending] = {}

    @property
    def mechanisms(self) -> tuple[str, ...]:
        """The SASL mechanisms that the node offers now."""
        return self._state().mechanisms

    @property
    def is_needed(self) -> bool:
        """True if local recipients must be looked up."""
        return self._state().asks_recipients

    def is_banned(self, client: str) -> bool:
        """True if logins from this IP address are banned."""
        banned = self._state().banned
        return bool(banned) and network_of(client) in banned

    @property
    def next_number(self) -> int:
        """The number that the next request will get."""
        return self._last + 1

    def converse(self, mechanism: str, client: str) -> Conversation:
        """Begin a SASL exchange. Nothing is sent before its first response."""
        return _RemoteConversation(self, mechanism, client)

    def is_plain_mailbox(self, address: str) -> bool:
        """True if the node has said so in its response to a `find`, and that still holds."""
        return address in self._verdicts

    def is_own_address(self, user: str, address: str) -> bool:
        """True if the node has said so in its response to a `may_send_as`, and that still holds."""
        return MaySendAs(user, address) in self._verdicts

    def find(self, address: str, sender: str, found: Callable[[RecipientAnswer], None]) -> None:
        """Call `Recipients.find` in the node."""
        if self.is_plain_mailbox(address) and sender.isascii() and address.isascii():
            found(_unchanged(address))
        else:
            self.ask(Find(address, sender), _decode_found, found, GONE_FOUND)

    def may_send_as(self, user: str, address: str, found: Callable[[bool | None], None]) -> None:
        """Call `Recipients.may_send_as` in the node."""
        self._ask_unless_cached(MaySendAs(user, address), found)

    def is_valid(self, user: str, credential: bytes, found: Callable[[bool | None], None]) -> None:
        """Call `Logins.is_valid` in the node."""
        self._ask_unless_cached(IsValid(user, credential), found)

    def _ask_unless_cached(self, request: MaySendAs | IsValid, found: Callable[[bool | None], None]) -> None:
        if request in self._verdicts:
            found(True)
        else:
            self.ask(request, _decode_verdict, found, None)

    def may_pass(
        self, network: str, sender: str, recipient: str, delay_s: float, done: Callable[[bool | None], None]
    ) -> None:
        """Call `Limits.may_pass` in the node."""
        self.ask(MayPass(network, sender, recipient, delay_s), _decode_verdict, done, None)

    def take_recipient(self, is_login: bool, name: str, limit: int, done: Callable[[int | None], None]) -> None:
        """Call `Limits.take_recipient` in the node."""
        self.ask(TakeRecipient(is_login, name, limit), _decode_period, done, None)

    def give_back(self, is_login: bool, name: str, period: int, count: int) -> None:
        """Call `Limits.give_back` in the node."""
        self.ask(GiveBack(is_login, name, period, count), _decode_period, None, None)

    def ask(
        self, request: Request, decode: Callable[[Any], Any], done: Callable[[Any], None] | None, gone: object
    ) -> None:
        """Send a request. Calls `done`, if given, with the result, or with `gone` if the link is lost."""
        if self._link.lost:
            if done is not None:
                done(gone)
            return
        self._last = number = self._last + 1
        if done is not None:
            self._waiting[number] = _Pending(request, decode, done, gone, self._verdicts.generation.current)
        self._link.send(frame(FrameKind.REQUEST, NUMBER.pack(number) + encode(request)))
        self._link.flush()  # a client is waiting

    def take(self, body: memoryview) -> None:
        """Handle a RESPONSE frame.

        Raises:
            KeyError, ValueError: the body is not a valid response to a pending request.
        """
        number, may_cache = _RESPONSE.unpack_from(body)
        request, decode, done, _, generation = self._waiting.pop(number)
        if may_cache:  # a mailbox is plain for every ASCII sender
            self._verdicts.add(request.address if isinstance(request, Find) else request, generation)
        done(decode(body[_RESPONSE.size :]))

    def link_lost(self) -> None:
        """Fail all pending requests, because the link to the node is lost."""
        waiting, self._waiting = self._waiting, {}
        for pending in waiting.values():
            pending.done(pending.gone)


def _unchanged(address: str) -> RecipientAnswer:
    return RecipientAnswer(addresses=(address,))
