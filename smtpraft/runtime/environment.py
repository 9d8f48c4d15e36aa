"""The environment of the processes that handle strangers' input for a node: SMTP workers and filter processes."""

from __future__ import annotations

import os
from typing import Final

from smtpraft import compiled

_NODE_VARIABLES: Final = ("SMTPRAFT_", "NOTIFY_SOCKET", "WATCHDOG_", "LISTEN_", "CREDENTIALS_DIRECTORY")


def child_environment() -> dict[str, str]:
    """Return our environment without the variables for the node's settings, credentials and service manager."""
    return {
        name: value
        for name, value in os.environ.items()
        if name in compiled.VARIABLES or not name.startswith(_NODE_VARIABLES)
    }
