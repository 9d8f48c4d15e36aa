"""What a worker asks its node: who may log in, whom mail is for. The node knows; a worker keeps nothing of it.

`NodePeople` is what a worker's sessions ask, `Answering` what answers at the node's end of the line.

    ASK    number u64 | question       TOLD    number u64 | answer

A conversation (`logins.conversation`) lives in the node, under the number of its first question.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Final, Protocol

import msgspec

from smtpraft.logins.bans import network_of
from smtpraft.logins.conversation import Conversation, LoginResult, Logins, Step
from smtpraft.recipients.result import RecipientAnswer, Recipients
from smtpraft.smtp.workers.frames import NUMBER, FrameKind, NodeState, encode, frame

log = logging.getLogger("smtpraft.smtp.workers.questions")


class Hear(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """What a client says to log in. The first of a conversation has its own number, and says how it is led."""

    conversation: int
    response: bytes | None
    mechanism: str = ""
    client: str = ""


class Leave(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """The client has left a conversation. There is no answer."""

    conversation: int


class Find(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """`Recipients.find`."""

    address: str
    sender: str


class MaySendAs(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """`Recipients.may_send_as`."""

    user: str
    address: str


class IsValid(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """`Logins.is_valid`."""

    user: str
    credential: bytes


Question = Hear | Leave | Find | MaySendAs | IsValid

_decode_question: Final = msgspec.msgpack.Decoder(Question).decode
_decode_step: Final = msgspec.msgpack.Decoder(Step).decode
_decode_found: Final = msgspec.msgpack.Decoder(RecipientAnswer).decode
_decode_verdict: Final = msgspec.msgpack.Decoder(bool | None).decode

GONE_STEP: Final = Step(LoginResult.UNAVAILABLE)
GONE_FOUND: Final = RecipientAnswer("451 4.3.0 Error: the address cannot be looked up, try again later")


class People(msgspec.Struct, frozen=True):
    """What a node knows, and its workers ask; as `SmtpServer` is told."""

    logins: Logins | None = None
    recipients: Recipients | None = None
    is_banned: Callable[[str], bool] = lambda client: False


NOBODY: Final = People()


class Line(Protocol):
    """What is needed of either end of the line."""

    @property
    def lost(self) -> bool: ...

    def send(self, *pieces: bytes) -> None: ...

    def flush(self) -> None: ...


class Answering:
    """The node's end, for one worker."""

    def __init__(self, people: People, line: Line) -> None:
        self._people = people
        self._line = line
        self._conversations: dict[int, Conversation] = {}

    def take(self, body: memoryview) -> None:
        """Answer a question, now or later.

        Raises:
            ValueError: it is none.
        """
        (number,) = NUMBER.unpack_from(body)
        question = _decode_question(body[NUMBER.size :])

        def answer(what: Any) -> None:
            if not self._line.lost:
                self._line.send(frame(FrameKind.TOLD, NUMBER.pack(number) + encode(what)))
                self._line.flush()

        match question:
            case Hear(conversation=of):
                self._hear(of, question, answer)
            case Leave(conversation=of):
                if (conversation := self._conversations.pop(of, None)) is not None:
                    conversation.end()
            case Find(address=address, sender=sender):
                recipients = self._people.recipients
                if recipients is None:
                    answer(RecipientAnswer(addresses=(address,)))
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

    def _hear(self, number: int, question: Hear, answer: Callable[[Step], None]) -> None:
        conversation = self._conversations.get(number)
        if conversation is None:
            logins = self._people.logins
            if not question.mechanism or logins is None or question.mechanism not in logins.mechanisms:
                answer(GONE_STEP)
                return
            conversation = self._conversations[number] = logins.converse(question.mechanism, question.client)

        def heard(step: Step) -> None:
            if step.outcome is not LoginResult.CHALLENGE:
                self._conversations.pop(number, None)
            answer(step)

        conversation.hear(question.response, heard)

    def close(self) -> None:
        """The worker is gone, and its clients with it."""
        conversations, self._conversations = self._conversations, {}
        for conversation in conversations.values():
            conversation.end()


class _Talk:
    """A conversation, as a worker's session sees it."""

    def __init__(self, people: NodePeople, mechanism: str, client: str) -> None:
        self._people = people
        self._mechanism = mechanism
        self._client = client
        self._number = 0

    def hear(self, response: bytes | None, heard: Callable[[Step], None]) -> None:
        if self._number:
            question = Hear(self._number, response)
        else:
            self._number = self._people.next_number
            question = Hear(self._number, response, self._mechanism, self._client)
        self._people.ask(question, _decode_step, heard, GONE_STEP)

    def end(self) -> None:
        if self._number:
            self._people.ask(Leave(self._number), _decode_step, None, GONE_STEP)


class NodePeople:
    """The worker's end: `Logins` and `Recipients`, by way of the node."""

    def __init__(self, line: Line, state: Callable[[], NodeState]) -> None:
        """`state` returns what the node told last."""
        self._line = line
        self._state = state
        self._last = 0
        self._waiting: dict[int, tuple[Callable[[Any], Any], Callable[[Any], None], Any]] = {}

    @property
    def mechanisms(self) -> tuple[str, ...]:
        """See `Logins`."""
        return self._state().mechanisms

    @property
    def is_needed(self) -> bool:
        """See `Recipients`."""
        return self._state().asks_recipients

    def is_banned(self, client: str) -> bool:
        """True if nobody at this address may log in now."""
        banned = self._state().banned
        return bool(banned) and network_of(client) in banned

    @property
    def next_number(self) -> int:
        """The number of the next question."""
        return self._last + 1

    def converse(self, mechanism: str, client: str) -> Conversation:
        """See `Logins`."""
        return _Talk(self, mechanism, client)

    def is_plain_mailbox(self, address: str) -> bool:
        """See `Recipients`. Only the node knows."""
        return False

    def find(self, address: str, sender: str, found: Callable[[RecipientAnswer], None]) -> None:
        """See `Recipients`."""
        self.ask(Find(address, sender), _decode_found, found, GONE_FOUND)

    def may_send_as(self, user: str, address: str, found: Callable[[bool | None], None]) -> None:
        """See `Recipients`."""
        self.ask(MaySendAs(user, address), _decode_verdict, found, None)

    def is_valid(self, user: str, credential: bytes, found: Callable[[bool | None], None]) -> None:
        """See `Logins`."""
        self.ask(IsValid(user, credential), _decode_verdict, found, None)

    def ask(
        self, question: Question, decode: Callable[[Any], Any], told: Callable[[Any], None] | None, gone: object
    ) -> None:
        """Ask the node; `told` hears the answer, or `gone` if the node is. None: there is no answer."""
        if self._line.lost:
            if told is not None:
                told(gone)
            return
        self._last = number = self._last + 1
        if told is not None:
            self._waiting[number] = (decode, told, gone)
        self._line.send(frame(FrameKind.ASK, NUMBER.pack(number) + encode(question)))
        self._line.flush()  # a client waits

    def take(self, body: memoryview) -> None:
        """Take an answer.

        Raises:
            KeyError, ValueError: it is none.
        """
        (number,) = NUMBER.unpack_from(body)
        decode, told, _ = self._waiting.pop(number)
        told(decode(body[NUMBER.size :]))

    def line_lost(self) -> None:
        """Nobody answers any more."""
        waiting, self._waiting = self._waiting, {}
        for _, told, gone in waiting.values():
            told(gone)
