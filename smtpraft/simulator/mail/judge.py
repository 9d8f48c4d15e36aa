"""What becomes of each letter: the promises of docs/design.md, message by message.

M1  Answered 250: it reaches every recipient, or its sender hears that it could not, since the destination said so.
M4  It comes twice only if the node that was sending it has died, has lost the cluster, or heard nothing between the
    final dot and recording the outcome. No two nodes that live, and are in the cluster, work on the same letter.
M5  Answered 4yz or 5yz, or never finished: it reaches nobody.
M6  It arrives as it was sent: from its sender, to its recipients, with nothing added but one `Received:` field.
M8  The id in a 250 names a committed entry, and that entry holds this letter.

Facts come from both ends: what clients were answered, and what destinations heard. Of the nodes it is known which
process spoke, in which session of the cluster, and when either ended; and what the log says.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from smtpraft.simulator.violation import Violation
from smtpraft.spool.types import MessageId, index_of

NEVER: Final = 1 << 62
ON_THE_WAY_US: Final = 10_000
"""So long a final dot may take to a destination, which is much longer than it does."""
_QUEUED: Final = re.compile(r"250 .* queued as [0-9A-Z]{12}")
_RECEIVED: Final = re.compile(rb"Received: [^\r\n]+\r\n(?:[ \t][^\r\n]+\r\n)*")


class Speaker(NamedTuple):
    """Who sends mail: the process of a node, and its session in the cluster."""

    node: str
    process: int
    session: int
    """0: none, it has lost the cluster."""
    leased: bool = True
    commit_index: int = 0


@dataclass(slots=True)
class Letter:
    """What a client has sent. `outcome`: open, taken, refused or unknown, as far as the client heard."""

    number: int
    recipients: tuple[str, ...]
    content: bytes
    outcome: str = "open"
    answer: str = ""
    node: str = ""
    """Which it was given to."""
    sender: str = ""
    finished: bool = False
    """The final dot has left the client."""

    @property
    def id(self) -> MessageId:
        """The id that ends its 250."""
        return MessageId(self.answer.rpartition(" ")[2])


@dataclass(slots=True)
class Arrival:
    """A destination has taken a letter for one recipient. `was_read`: the node has read so."""

    speaker: Speaker
    at: int
    was_read: bool = False


class MailJudge:
    """Hears of all mail of one cluster. `now` is the timeline's."""

    def __init__(self, now: Callable[[], int]) -> None:
        self._now = now
        self.letters: list[Letter] = []
        self.arrivals: dict[str, list[Arrival]] = {}
        """By recipient, of which no two letters have the same."""
        self._working: dict[str, Speaker] = {}
        self._refused: set[str] = set()
        """Recipients whom a destination has refused for good."""
        self._returned: dict[str, str] = {}
        """Recipients of whom a sender has heard that they cannot be reached, and by which notification."""
        self._owed: dict[str, None] = {}
        self._died: dict[int, int] = {}
        self._left: dict[int, int] = {}
        self._sessions: dict[str, int] = {}
        self._notifications: dict[str, list[Arrival]] = {}

    # What clients hear.

    def write(self, recipients: tuple[str, ...], content: bytes) -> Letter:
        """Return a new letter."""
        letter = Letter(len(self.letters), recipients, content)
        self.letters.append(letter)
        return letter

    def answered(self, letter: Letter, outcome: str, answer: str, commit_index: int = 0) -> None:
        """The client of a letter has an answer to its final dot, or will never have one.

        `commit_index` is the node's when it wrote the answer.
        """
        letter.outcome, letter.answer = outcome, answer
        there = [recipient for recipient in letter.recipients if recipient in self.arrivals]
        if outcome == "refused" and there:
            raise Violation("M5", f"{letter.node} answers {answer!r} to letter {letter.number}, which {there[0]} has")
        if outcome == "taken":
            if not (_QUEUED.fullmatch(answer) and 0 < index_of(letter.id) <= commit_index):
                raise Violation("M8", f"{letter.node} answers {answer!r} to letter {letter.number} before its commit")
            settled = self.arrivals.keys() | self._returned.keys()
            self._owed.update(dict.fromkeys(each for each in letter.recipients if each not in settled))

    @property
    def settled(self) -> bool:
        """True if nobody waits for a letter that was taken."""
        return not self._owed

    @property
    def owed(self) -> set[str]:
        """The recipients who still wait for an acknowledged message."""
        return set(self._owed)

    def counts(self) -> tuple[int, int]:
        """Return how many letters were taken, and how many recipients have one more than once."""
        taken = sum(letter.outcome == "taken" for letter in self.letters)
        return taken, sum(len(arrivals) > 1 for arrivals in self.arrivals.values())

    def owed_text(self) -> str:
        """Return who still waits for what."""
        return ", ".join(
            f"{recipient} (of letter {letter.number}, {letter.node}: {letter.answer})"
            for letter in self.letters
            for recipient in letter.recipients
            if recipient in self._owed
        )

    # What destinations hear.

    def begun(self, speaker: Speaker, recipient: str) -> None:
        """A node names a recipient to a destination."""
        before = self._working.get(recipient)
        if before is not None and not self._has_ended(before, speaker):
            raise Violation("M4", f"{speaker} works on the letter to {recipient}, as does {before}")
        self._working[recipient] = speaker

    def refused(self, recipient: str) -> None:
        """A destination refuses a recipient, or his letter, for good."""
        self._refused.add(recipient)

    def refused_all(self, sender: str) -> None:
        """A destination takes nothing from a sender, of whom there is one letter."""
        self._refused.update(self._letter_of(sender).recipients)

    def _letter_of(self, address: str) -> Letter:
        return self.letters[int(address[1:].partition("@")[0].partition("-")[0])]

    def arrived(self, speaker: Speaker, sender: str, recipient: str, content: bytes) -> Arrival:
        """A destination has the whole letter for a recipient, and answers for it from now on."""
        arrival = Arrival(speaker, self._now())
        letter = self._letter_of(recipient)
        if not speaker.session:
            raise Violation("M4", f"{speaker.node} sends letter {letter.number}, and has lost the cluster")
        if letter.outcome == "refused" or not letter.finished:
            said = letter.answer or "never finished"
            raise Violation("M5", f"{recipient} gets letter {letter.number} from {speaker.node}: {said}")
        if sender != letter.sender or recipient not in letter.recipients:
            raise Violation("M6", f"letter {letter.number} of {letter.sender} comes from {sender} to {recipient}")
        if not (content.endswith(letter.content) and _RECEIVED.fullmatch(content[: -len(letter.content)])):
            raise Violation("M6", f"letter {letter.number} comes to {recipient} as {content!r}, not {letter.content!r}")
        if not speaker.leased:
            raise Violation("M4", f"{speaker.node} ends letter {letter.number} without a lease")
        self._worked_in_time(speaker, recipient)
        self.arrivals.setdefault(recipient, []).append(arrival)
        self._owed.pop(recipient, None)
        return arrival

    def _worked_in_time(self, speaker: Speaker, recipient: str) -> None:
        """A node sends no final dot without a lease, and that runs out before others may have its work."""
        late_us = self._now() - self._left.get(speaker.session, NEVER)
        if late_us > ON_THE_WAY_US:
            text = f"{speaker.node} ends the letter to {recipient} {late_us // 1000} ms after its session"
            raise Violation("M4", text)

    def returned(self, speaker: Speaker, notification: str, recipients: list[str]) -> Arrival:
        """A sender hears that recipients cannot be reached; `notification` is its Message-ID."""
        arrival = Arrival(speaker, self._now())
        self._notifications.setdefault(notification, []).append(arrival)
        for recipient in recipients:
            if recipient not in self._refused:
                raise Violation("M1", f"{speaker.node} returns a letter to {recipient}, whom nobody has refused")
            if self._returned.setdefault(recipient, notification) != notification:
                raise Violation("M4", f"the letter to {recipient} is returned twice, by {speaker.node} last")
            self._owed.pop(recipient, None)
        return arrival

    # What nodes do.

    def died(self, process: int) -> None:
        """A process has ended."""
        self._died[process] = self._now()

    def joined(self, node: str, session: int) -> None:
        """A node has a new session, which ends the one before it."""
        if node in self._sessions:
            self.left(self._sessions[node])
        self._sessions[node] = session

    def left(self, session: int) -> None:
        """A session has ended in the log: its node's work is others'."""
        self._left.setdefault(session, self._now())

    def _has_ended(self, before: Speaker, speaker: Speaker) -> bool:
        """True if `speaker` may do what `before` did: it is the same one, or that is dead or has lost the cluster."""
        if before.process == speaker.process and before.session == speaker.session:
            return True
        return before.process in self._died or before.session in self._left or not before.session

    # The end.

    def judge(self, recorded: dict[str, set[int]]) -> None:
        """Judge what came twice. `recorded`: by recipient, the sessions in which the log has him as delivered.

        Raises:
            Violation: M4.
        """
        for recipient, arrivals in [*self.arrivals.items(), *self._notifications.items()]:
            for number, again in enumerate(arrivals[1:], 1):
                for before in arrivals[:number]:
                    self._judge_again(recipient, before, again, recorded.get(recipient, set()))

    def _judge_again(self, recipient: str, before: Arrival, again: Arrival, recorded: set[int]) -> None:
        one = before.speaker
        if before.was_read and one.session in recorded:
            raise Violation("M4", f"{recipient} hears of a letter from {again.speaker}; that of {one} was recorded")
        died, left = self._died.get(one.process, NEVER), self._left.get(one.session, NEVER)
        if before.was_read and min(died, left) > again.at:
            raise Violation(
                "M4", f"{recipient} hears of a letter from {again.speaker}, and had it from {one}, who lives"
            )
