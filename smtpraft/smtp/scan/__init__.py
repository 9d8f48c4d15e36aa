"""The door to the scanners: the compiled half `_fastscan` where there is one, else its plain twin `_purescan`.

As with `fastlog`: `SMTPRAFT_PURE=1` asks for the plain one, and a compiled half that is there but does not load is an
error.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from smtpraft import compiled

COMPILED: Final = compiled.load("smtpraft.smtp.scan._fastscan") is not None

if TYPE_CHECKING or not COMPILED:
    from smtpraft.smtp.scan._purescan import CommandLines, ContentReader, plain_path
else:
    from smtpraft.smtp.scan._fastscan import CommandLines, ContentReader, plain_path

__all__ = ["COMPILED", "CommandLines", "ContentReader", "plain_path"]
