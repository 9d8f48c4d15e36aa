"""Chooses between the compiled and the pure-Python implementation of each module that has both.

There are two kinds of compiled module:

- An extension has a source of its own, such as `_fastlog.pyx`. Its user calls `load`, and falls back to Python code.
- A `.py` file with a `.pxd` beside it, such as `raft.py`, is compiled as it is. Python imports the compiled module in
  preference to the source. These modules call each other directly in C, so either all of them run compiled or none.

`SMTPRAFT_PURE=1` in the environment selects pure Python for both kinds. `SMTPRAFT_LANE=0` disables only the *fast
path*, the extensions that handle ordinary messages and leave every other case to Python code.
"""

import os
import sys
from importlib import import_module
from importlib.machinery import EXTENSION_SUFFIXES, SOURCE_SUFFIXES, ExtensionFileLoader, FileFinder, SourceFileLoader
from types import ModuleType

TYPE_CHECKING = False  # `sendmail` loads this module, and does without `typing`
if TYPE_CHECKING:
    from typing import Final

_PURE_VARIABLE: Final = "SMTPRAFT_PURE"
_FAST_PATH_VARIABLE: Final = "SMTPRAFT_LANE"
VARIABLES: Final = (_PURE_VARIABLE, _FAST_PATH_VARIABLE)
"""The environment variables that this module reads. A child process needs them to make the same choice."""

PURE: Final[bool] = os.environ.get(_PURE_VARIABLE, "0") not in ("", "0")
"""True if no compiled module is to be used."""
FAST_PATH: Final[bool] = os.environ.get(_FAST_PATH_VARIABLE, "1") not in ("", "0") and not PURE
"""True if the fast path is enabled. Its extensions may still be missing from this build."""


def load(name: str, *, fast_path: bool = False) -> ModuleType | None:
    """Import and return the extension `name`, or return None if it is disabled or not built.

    `fast_path` marks an extension that `SMTPRAFT_LANE=0` disables.

    Raises:
        ImportError: the extension exists but fails to load. A silent fallback could be a hundred times slower.
    """
    if PURE or (fast_path and not FAST_PATH):
        return None
    try:
        return import_module(name)
    except ModuleNotFoundError as error:
        if error.name != name:
            raise
        return None


def is_compiled(module: ModuleType) -> bool:
    """True if `module` was loaded from a compiled file."""
    return not str(module.__file__).endswith(".py")


def choose() -> None:
    """Make imports prefer source files if `SMTPRAFT_PURE` is set. Must run before any subpackage is imported."""
    if PURE:
        sys.path_hooks.insert(0, _sources_first)


def _sources_first(folder: str) -> FileFinder:
    if not folder.startswith(os.path.dirname(__file__) + os.sep) or not os.path.isdir(folder):
        raise ImportError("not a folder of smtpraft", path=folder)  # Python then tries the next path hook
    return FileFinder(folder, (SourceFileLoader, SOURCE_SUFFIXES), (ExtensionFileLoader, EXTENSION_SUFFIXES))
