"""Makes the fixture `site` available."""

from __future__ import annotations

from tests.rig.parts.records import site

__all__ = ["site"]
