"""Run a node with a planted bug: `poisoned.py exits|spins FUNCTION SWITCH CPU_S python -m smtpraft serve …`.

While the file SWITCH exists, FUNCTION (`module:name`) ends the process, or never returns, on a message with `MARK`.
CPU_S is the processor time that a step gets in the sandbox.
"""

from __future__ import annotations

import importlib
import os
import sys

MARK = b"X-Poison: yes\r\n"


def plant(effect: str, function: str, switch: str) -> None:
    name, _, attribute = function.partition(":")
    module = importlib.import_module(name)
    sound = getattr(module, attribute)

    def with_bug(content, *rest):
        if MARK in (content if isinstance(content, bytes) else b"".join(content)) and os.path.exists(switch):
            if effect == "exits":
                os._exit(99)
            sum(range(1 << 62))  # in C, with the interpreter's lock held
        return sound(content, *rest)

    for loaded in list(sys.modules.values()):
        if getattr(loaded, "__dict__", {}).get(attribute) is sound:
            setattr(loaded, attribute, with_bug)


if __name__ == "__main__":
    from smtpraft.cli.entry import main
    from smtpraft.sandbox import child

    plant(*sys.argv[1:4])
    child.CPU_S = float(sys.argv[4])
    sys.exit(main(sys.argv[8:]))
