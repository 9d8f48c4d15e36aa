"""Which half of the plain modules runs: the compiled modules where they are built, or their sources.

`raft.cpython-….so` lies beside `raft.py` and is made of it, with the types of `raft.pxd`. Of two modules of a name
Python takes the compiled one; `SMTPRAFT_PURE=1` in the environment asks for the plain ones. The compiled ones call each
other without Python between them, so there is no mixture: one that is there but does not load is an error, and so is
one that is missing beside others.
"""

from __future__ import annotations

import os
import sys
from importlib.machinery import EXTENSION_SUFFIXES, SOURCE_SUFFIXES, ExtensionFileLoader, FileFinder, SourceFileLoader
from types import ModuleType


def choose() -> None:
    """Choose for all folders of the package. The package calls this before any of them is imported."""
    if os.environ.get("SMTPRAFT_PURE", "0") not in ("", "0"):
        sys.path_hooks.insert(0, _sources_first)


def _sources_first(folder: str) -> FileFinder:
    if not folder.startswith(os.path.dirname(__file__) + os.sep) or not os.path.isdir(folder):
        raise ImportError("no folder of smtpraft", path=folder)  # Python asks the next hook
    return FileFinder(folder, (SourceFileLoader, SOURCE_SUFFIXES), (ExtensionFileLoader, EXTENSION_SUFFIXES))


def is_compiled(module: ModuleType) -> bool:
    """True if this module is compiled."""
    return not str(module.__file__).endswith(".py")
