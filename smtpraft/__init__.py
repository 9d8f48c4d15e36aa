"""A highly available SMTP server: a message is answered 250 only once a majority of nodes has synced it."""

from __future__ import annotations

from smtpraft._version import __version__
from smtpraft.compiled import choose as _choose_half

_choose_half()

__all__ = ["__version__"]
