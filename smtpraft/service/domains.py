"""Has a child process, `smtpraft.cli.settings.child`, add a domain to the document's text or remove one.

With thousands of domains that takes a second, for which the node's loop cannot wait.
"""

from __future__ import annotations

import asyncio
from typing import Final

from msgspec import Struct, msgpack

from smtpraft.runtime.child import Child, ChildEnded, command_of
from smtpraft.service.document import DocumentRefused

EDIT_S: Final = 60.0


class DomainEdit(Struct):
    """A change of `text`. `domain` is canonical."""

    text: str
    domain: str
    mailboxes: list[str] = []
    removes: bool = False
    force: bool = False


class EditedDocument(Struct):
    """The child's answer. `destination` is where the mail of an added domain goes."""

    text: str = ""
    destination: str = ""
    refusal: str = ""


async def edit_in_child(edit: DomainEdit) -> EditedDocument:
    """Return the edited text. Raises DocumentRefused."""
    try:
        async with asyncio.timeout(EDIT_S), Child(command_of("smtpraft.cli.settings.child")) as child:
            edited = msgpack.decode(await child.call(msgpack.encode(edit)), type=EditedDocument)
    except (OSError, ChildEnded) as error:
        why = f"it took more than {EDIT_S:.0f} s" if isinstance(error, TimeoutError) else error
        raise DocumentRefused(f"this node could not edit the document: {why}; try another node") from None
    if edited.refusal:
        raise DocumentRefused(edited.refusal)
    return edited
