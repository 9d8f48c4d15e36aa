"""Reads a small file whole, explains why it cannot be read, and converts its text to UTF-8 with LF line ends."""

import codecs
import os
from collections.abc import Iterator

TYPE_CHECKING = False  # `sendmail` loads this module, and does without these two
if TYPE_CHECKING:
    from pathlib import Path
    from typing import Final

FILE_BYTES_MAX: Final = 4 * 1024 * 1024  # a system's bundle of all certificate authorities has about 0.2 MiB
_LINKS_MAX: Final = 40  # as in Linux

_MARKS: Final = (
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16, whose mark is a prefix of this one
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


class UnusableFile(ValueError):
    """A file cannot be used. The message is its path and then `reason`, which says why and what to do."""

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(f"{path} {reason}")
        self.path = path
        self.reason = reason


class UnreadableFile(UnusableFile):
    """A file cannot be opened or read. `cause` is the reason alone, without the words "cannot be read"."""

    def __init__(self, path: str, cause: str) -> None:
        super().__init__(path, f"cannot be read: {cause}")
        self.cause = cause


class MissingFile(UnreadableFile):
    """A file does not exist."""


def read_file(path: str, bytes_max: int = FILE_BYTES_MAX) -> bytes:
    """Return the content of the file at `path`.

    Raises:
        UnreadableFile: it cannot be read. If a directory denies access, the message names that directory.
        UnusableFile: it is longer than `bytes_max`.
    """
    try:
        with open(path, "rb") as file:
            data = file.read(bytes_max + 1)
    except FileNotFoundError as error:
        raise MissingFile(path, str(error.strerror)) from None
    except PermissionError:
        raise UnreadableFile(path, f"Permission denied; {_access_advice(path)}") from None
    except (OSError, ValueError) as error:  # ValueError: a NUL in the path
        raise UnreadableFile(path, getattr(error, "strerror", None) or str(error)) from None
    if len(data) > bytes_max:
        raise UnusableFile(path, f"is longer than {bytes_max} bytes, so it must be the wrong file")
    return data


def _access_advice(path: str) -> str:
    for directory in directories_to(path):
        try:
            os.stat(f"{directory}/.")
        except PermissionError:
            return (
                f"this user may not enter the directory {directory}: give it to a group of this user, with chmod g+x, "
                "or copy the file elsewhere"
            )
        except OSError:
            break
    return "give the file to a group of this user, with chmod 640"


def directories_to(path: str) -> Iterator[Path]:
    """Yield the directories that a process must enter to open `path`, outermost first, following symbolic links.

    certbot's files in `live/` are links into `archive/`, and either directory may be closed.
    """
    from pathlib import Path

    current = Path(path).absolute()
    for _ in range(_LINKS_MAX):
        for parent in reversed(current.parents):
            real = Path(os.path.realpath(parent))
            yield from (*reversed(real.parents), real)
        try:
            current = current.parent / os.readlink(current)
        except OSError:
            return


def as_utf8(data: bytes) -> bytes:
    """Return text without a byte-order mark and with LF line ends. UTF-16 and UTF-32 are converted to UTF-8.

    Other bytes are kept, so the result need not be valid UTF-8.
    """
    if encoding := wide_encoding(data):
        try:  # noqa: SIM105
            data = data.decode(encoding).encode()
        except UnicodeError:
            pass
    return data.removeprefix(codecs.BOM_UTF8).replace(b"\r\n", b"\n").replace(b"\r", b"\n")


def wide_encoding(data: bytes) -> str:
    """Return the name of the codec if `data` is UTF-16 or UTF-32, otherwise "".

    Without a byte-order mark, UTF-16 is recognized only if every second byte is zero, as in Latin text.
    """
    for mark, encoding in _MARKS:
        if data.startswith(mark):
            return encoding
    for encoding, high, low in (("utf-16-le", data[1::2], data[::2]), ("utf-16-be", data[::2], data[1::2])):
        if len(high) == len(low) > 1 and not any(high) and all(low):
            return encoding
    return ""
