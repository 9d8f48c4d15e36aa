"""Chooses between the compiled and the pure-Python implementation of modules that are compiled from `.py` files.

For example, `raft.cpython-….so` is built from `raft.py` with the types in `raft.pxd`, and sits beside it. Python
prefers the compiled module; `SMTPRAFT_PURE=1` in the environment selects the sources instead. Compiled modules call
each other directly in C, so the two kinds cannot be mixed. It is an error if a compiled module fails to load, or is
missing while others are present.
"""

from __future__ import annotations

import os
import sys
from importlib.machinery import EXTENSION_SUFFIXES, SOURCE_SUFFIXES, ExtensionFileLoader, FileFinder, SourceFileLoader
from types import ModuleType


def choose() -> None:
    """Make imports prefer source files if `SMTPRAFT_PURE` is set. Must run before any subpackage is imported."""
    if os.environ.get("SMTPRAFT_PURE", "0") not in ("", "0"):
        sys.path_hooks.insert(0, _sources_first)


def _sources_first(folder: str) -> FileFinder:
    if not folder.startswith(os.path.dirname(__file__) + os.sep) or not os.path.isdir(folder):
        raise ImportError("no folder of smtpraft", path=folder)  # Python then tries the next path hook
    return FileFinder(folder, (SourceFileLoader, SOURCE_SUFFIXES), (ExtensionFileLoader, EXTENSION_SUFFIXES))


def is_compiled(module: ModuleType) -> bool:
    """True if this module is compiled."""
    return not str(module.__file__).endswith(".py")
