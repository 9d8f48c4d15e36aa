"""The environment of a node's child processes."""

from __future__ import annotations

import os
import sys
from typing import Final

from smtpraft import compiled

_NODE_VARIABLES: Final = ("SMTPRAFT_", "NOTIFY_SOCKET", "WATCHDOG_", "LISTEN_", "CREDENTIALS_DIRECTORY")


def child_environment() -> dict[str, str]:
    """Return our environment without the variables for the node's settings, credentials and service manager.

    A child searches for modules where this process does.
    """
    kept = {
        name: value
        for name, value in os.environ.items()
        if name in compiled.VARIABLES or not name.startswith(_NODE_VARIABLES)
    }
    return kept | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
