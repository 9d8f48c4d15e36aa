"""Refuses a message that has a program as an attachment, by its declared type or its file name.

Mail readers accept malformed fields, each in its own way, and a strict parser drops or cuts them. So this looks at
every name that a part has, both as it is written and decoded. It does not look into archives.
"""

import asyncio
import email
import email.header
import email.message
import email.utils
import re
from urllib.parse import unquote

TYPES = re.compile(r"application/(x-msdownload|x-dosexec|vnd\.microsoft\.portable-executable)", re.IGNORECASE)
SUFFIX = r"\.(exe|scr|bat|cmd|js|vbs|lnk)"
PROGRAM = re.compile(SUFFIX + r"""[.\s]*($|["';(\0])""", re.IGNORECASE)  # Windows drops final dots and spaces
FIRST_WORD = re.compile(r'name\s*=\s*([^\s";]+)', re.IGNORECASE)  # some readers end a name without quotes at a space
FIELD_CHARS_MAX = 4000  # Python's parser takes quadratic time for a field's parameters


class Part(email.message.Message):
    def set_raw(self, name, value):
        if name.lower() in ("content-type", "content-disposition") and len(value) > FIELD_CHARS_MAX:
            raise ValueError("the field is too long")
        super().set_raw(name, value.encode("ascii", "replace").decode())


def readings(field):
    """Yield the texts in which a mail reader may find a file name."""
    yield from FIRST_WORD.findall(field)
    yield unquote(field).replace("\\", "")
    holder = email.message.Message()
    holder["Content-Type"] = field
    for _, value in holder.get_params():
        text = email.utils.collapse_rfc2231_value(value)
        yield "".join(decoded(*word) for word in email.header.decode_header(text))


def decoded(word, charset):
    try:
        return word if isinstance(word, str) else word.decode(charset or "latin-1", "replace")
    except LookupError:
        return word.decode("latin-1")


def has_program(content):
    for part in email.message_from_bytes(content, Part).walk():
        for folded in part.get_all("Content-Type", []) + part.get_all("Content-Disposition", []):
            field = folded.replace("\r\n", "")
            if TYPES.search(field) or any(map(PROGRAM.search, readings(field))):
                return True
    return False


class RefusePrograms:
    async def handle_DATA(self, server, session, envelope):
        try:
            if await asyncio.to_thread(has_program, envelope.content):  # other messages go on meanwhile
                return "550 5.7.1 Programs are not accepted as attachments"
        except Exception:  # the parser raises many kinds, and would do so again at each retry
            return "550 5.6.0 The attachments are too malformed to be checked"
        return "250 OK"
