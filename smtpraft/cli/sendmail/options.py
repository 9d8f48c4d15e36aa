"""Parses the options of sendmail(8), and those of Postfix, Exim, msmtp, nullmailer and dma, the way getopt does.

argparse cannot: `-h 5` is a hop count, `-q` takes a value only if it is attached, and `-ti` is two options. Options
that mean nothing to smtpraft are accepted and ignored, because programs pass them and their mail must still be sent.
"""

import re
from collections.abc import Iterator, Sequence
lazy from typing import Final

from smtpraft.client.exits import CommandError, Exit


class SendmailOption:
    """One option. Its `letters` are synonyms. `value` is "" for a flag; with `attached` the value is optional."""

    def __init__(self, letters: str, value: str, summary: str, attached: bool = False) -> None:
        self.letters: Final = letters
        self.value: Final = value
        self.help: Final = summary
        self.attached: Final = attached


_IGNORED: Final = "accepted for compatibility, and ignored"
OPTIONS: Final = (
    SendmailOption(
        "t", "", "also send to the recipients in the header: To, Cc and Bcc, or the latest Resent-To, -Cc and -Bcc"
    ),
    SendmailOption("i", "", "a line with a single dot does not end the message"),
    SendmailOption("fr", "ADDRESS", "the envelope sender, which receives bounces; <> for none"),
    SendmailOption("F", "NAME", "the sender's name, if the header has no From"),
    SendmailOption(
        "b", "MODE", "m: send (default); s: SMTP on stdin; p: list the queue; v: check addresses; i: check aliases"
    ),
    SendmailOption(
        "q", "WHAT", "try deferred mail now; -qI: with this in its id, -qR: recipient, -qS: sender", attached=True
    ),
    SendmailOption(
        "o", "X", "an option by its letter: i as -i, eq for no messages but the exit status; others do nothing"
    ),
    SendmailOption("O", "NAME=X", "an option by its name: IgnoreDots, ErrorMode; others do nothing"),
    SendmailOption("e", "MODE", "as -oe"),
    SendmailOption("v", "", "print the server's reply to the message"),
    SendmailOption("N", "WHEN", "ask for reports: never, or of success, failure, delay; for servers that know DSN"),
    SendmailOption("R", "full|hdrs", "how much of the message a report returns; for servers that know DSN"),
    SendmailOption("V", "ID", "an id that reports name; for servers that know DSN"),
    SendmailOption("n", "", "do not expand the aliases in /etc/aliases"),
    SendmailOption("G", "", "the message is relayed from another machine: do not complete its addresses"),
    SendmailOption("I", "", "as -bi"),
    SendmailOption("ABCDLMQSXahpz", "X", _IGNORED),
    SendmailOption("Tdx", "X", _IGNORED, attached=True),
    SendmailOption("46EUcms", "", _IGNORED),
)
MODES: Final = {
    "m": "send",
    "s": "smtp",
    "p": "list",
    "v": "verify",
    "i": "aliases",
    "h": "nothing",  # the host status database, which does not exist, as in Postfix
    "H": "nothing",
    "d": "daemon",
    "D": "daemon",
    "l": "daemon",
    "V": "version",
}
_BY_LETTER: Final = {letter: option for option in OPTIONS for letter in option.letters}
_EXIM_PAIRS: Final = "M[a-z]{1,2}|[APX]"  # `-oMr spam-scanned`: the value is the next word
_NUMBER: Final = "[0-9][0-9.,smhdw-]*"  # a value, not an address: `-d 0.1`, `-q 30m`
_LONG: Final = ("servers", "send-kept", "no-keep", "help", "version")


class Request:
    """A parsed command line. It is no dataclass, because that module takes a tenth of sendmail's time to import."""

    mode: str = "send"
    recipients: list[str]
    from_header: bool = False
    ignore_dots: bool = False
    sender: str | None = None
    full_name: str | None = None
    as_named: bool = False
    gateway: bool = False
    keeps: bool = True
    quiet: bool = False
    verbose: bool = False
    which: str = ""
    """The selector of a flush: "" for all, or I, R or S followed by a text to search for."""
    notify: str = ""
    returned: str = ""
    envelope_id: str = ""
    servers: str = ""

    def __init__(self) -> None:
        self.recipients = []


def read(words: Sequence[str]) -> Request:
    """Parse `words`, the command line without the program name.

    Raises:
        CommandError: USAGE.
    """
    request = Request()
    for name, value in _options(["--help"] if list(words) == ["-h"] else words):
        match name:
            case "":
                request.recipients.append(value)
            case "t":
                request.from_header = True
            case "i":
                request.ignore_dots = True
            case "f" | "r":
                request.sender = value
            case "F":
                request.full_name = value
            case "b":
                request.mode = _mode(value)
            case "I":
                request.mode = "aliases"
            case "q":
                _read_flush(request, value)
            case "o" if value[:1] == "i":
                request.ignore_dots = value[1:2] not in ("0", "f", "F", "n", "N")
            case "o" | "e" if name == "e" or value[:1] == "e":
                request.quiet = value[-1:] == "q"
            case "O":
                _read_named(request, value)
            case "v":
                request.verbose = True
            case "N":
                request.notify = value
            case "R":
                request.returned = value
            case "V":
                request.envelope_id = value
            case "n":
                request.as_named = True
            case "G":
                request.gateway = True
            case "servers":
                request.servers = value
            case "send-kept":
                request.mode = "kept"
            case "no-keep":
                request.keeps = False
            case "help" | "version":
                request.mode = name
    if request.mode == "flush" and request.recipients:
        raise CommandError(Exit.USAGE, f"-q takes no argument {request.recipients[0]!r}; to select mail, write -qRTEXT")
    return request


def _options(words: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield (letter or long name, value) for each option, and ("", word) for each other argument, in any position."""
    left = list(reversed(words))
    while left:
        word = left.pop()
        if word == "--":
            yield from (("", rest) for rest in reversed(left))
            return
        if word.startswith("--"):
            name, equals, value = word[2:].partition("=")
            if name not in _LONG:
                raise CommandError(Exit.USAGE, f"unknown option {word}; see sendmail --help")
            if name == "servers" and not equals:
                value = _next(left, word)
            yield name, value
        elif len(word) < 2 or word[0] != "-":
            yield "", word
        else:
            yield from _cluster(word, left)


def _cluster(word: str, left: list[str]) -> Iterator[tuple[str, str]]:
    """Yield the options of `-ti`, `-oi`, `-fADDRESS` or `-f ADDRESS`."""
    for position, letter in enumerate(word[1:], start=2):
        option = _BY_LETTER.get(letter)
        if option is None:
            raise CommandError(Exit.USAGE, f"unknown option -{letter} in {word}; see sendmail --help")
        if not option.value:
            yield letter, ""
            continue
        value = word[position:]
        if not value and (not option.attached or (left and re.fullmatch(_NUMBER, left[-1]))):
            value = _next(left, f"-{letter}")
        elif letter == "o" and left and re.fullmatch(_EXIM_PAIRS, value):
            left.pop()
        yield letter, value
        return


def _next(left: list[str], option: str) -> str:
    if not left:
        raise CommandError(Exit.USAGE, f"{option} needs a value after it")
    return left.pop()


def _mode(letters: str) -> str:
    if letters in ("pa", "pr", "pu", "pra", "pru"):  # Exim's variants of the queue listing
        letters = "p"
    if letters not in MODES:
        raise CommandError(Exit.USAGE, f"-b{letters} is not known here; see sendmail --help")
    return MODES[letters]


def _read_flush(request: Request, value: str) -> None:
    if request.mode == "daemon":  # `-bd -q30m`: the traditional way to start the daemon
        return
    if re.fullmatch(_NUMBER, value):
        request.mode = "daemon"
        return
    which = value.removeprefix("f")  # -qf: in the foreground
    if which[:1] not in ("", "I", "R", "S"):
        raise CommandError(Exit.USAGE, f"-q{value} is not known here; see sendmail --help")
    if len(which) == 1:  # every message contains the empty text
        raise CommandError(Exit.USAGE, f"-q{value} needs a text, without a space before it: -q{value}TEXT")
    if which and request.which not in ("", which):
        raise CommandError(Exit.USAGE, f"-q{request.which} and -q{which}: -q takes only one selection")
    request.mode = "flush"
    request.which = which or request.which


def _read_named(request: Request, value: str) -> None:
    name, _, what = value.replace(" ", "").partition("=")
    if name.lower() == "ignoredots":
        request.ignore_dots = what[:1].lower() not in ("0", "f", "n")
    elif name.lower() == "errormode":
        request.quiet = what == "q"
