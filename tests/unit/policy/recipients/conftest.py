"""Makes the fixture `records` available."""

from __future__ import annotations

from tests.rig.parts.records import records

__all__ = ["records"]
