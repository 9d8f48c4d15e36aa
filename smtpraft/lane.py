"""The switch for the compiled fast path: `ENABLED` is True if ordinary mail may take it.

Each part of the fast path has a pure-Python implementation that handles every case. `SMTPRAFT_LANE=0` in the
environment runs a compiled node without the fast path, to compare the two or to work around a defect. `SMTPRAFT_PURE=1`
selects the pure-Python implementation of every compiled module, including the fast path.
"""

from __future__ import annotations

import os
from typing import Final

_OFF: Final = ("", "0")

ENABLED: Final[bool] = os.environ.get("SMTPRAFT_LANE", "1") not in _OFF and os.environ.get("SMTPRAFT_PURE", "0") in _OFF
