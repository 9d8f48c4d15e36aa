"""The scanners for SMTP input: the compiled `_fastscan` if it is built, else the pure-Python `_purescan`.

`SMTPRAFT_PURE=1` selects the pure-Python one. A compiled module that exists but fails to load is an error.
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
