"""The compiled parts of the package: what `setup.py` builds, and what `release.wheels` demands of a wheel.

Standard library only: a build has nothing else.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Extension:
    """A module in Cython. A line in `EXTENSIONS` is all that one needs, and one in MANIFEST.in if its folder is new."""

    name: str
    includes: tuple[str, ...]
    """What its .pyx is made of besides."""
    optimisation: str
    in_limited_api: bool
    """Is the limited API enough for it? If not, the abi3 wheel has its plain twin."""


EXTENSIONS: Final = (
    Extension("smtpraft._fastlog", ("smtpraft/_fastcodec.pxi", "smtpraft/_fastlog.h"), "-O3", True),
    # It makes bytes longer in place.
    Extension("smtpraft.smtp.scan._fastscan", ("smtpraft/smtp/scan/_fastscan.h",), "-O3", False),
    Extension("smtpraft.storage._fastwal", ("smtpraft/storage/_fastwal.h", "smtpraft/_fastlog.h"), "-O2", True),
    Extension("smtpraft.cluster.replication._fastready", ("smtpraft/_fastlog.h",), "-O2", False),
    Extension("smtpraft.node._lines", (), "-O2", False),
    Extension("smtpraft.delivery._laststep", ("smtpraft/cluster/base/_clock.h",), "-O2", True),
    Extension("smtpraft.bench._fastload", (), "-O2", True),
    # It makes texts in place.
    Extension("smtpraft.spool._fastapply", ("smtpraft/spool/_fastapply.h", "smtpraft/_fastlog.h"), "-O2", False),
    Extension(
        "smtpraft.smtp.fastpath._front",
        (
            "smtpraft/smtp/scan/_fastscan.h",
            "smtpraft/_fastlog.h",
            "smtpraft/smtp/fastpath/_content.pxi",
            "smtpraft/smtp/fastpath/_payload.pxi",
        ),
        "-O2",
        False,
    ),
)
PLAIN: Final = {
    "smtpraft.consensus": (
        *("follower", "leader", "messages", "progress", "raft", "raftlog", "rawnode", "step", "tracker"),
    ),
    "smtpraft.cluster.base": ("clock",),
    "smtpraft.cluster.state": ("applier",),
    "smtpraft.cluster.replication": ("appends", "driver", "inbound", "quorum_contact", "reads"),
    "smtpraft.cluster.commands": ("commit_replies", "forwarding", "lane", "proposals"),
    "smtpraft.cluster.network": ("acknowledging", "connection", "heartbeats", "outbound", "sockets", "wire"),
    "smtpraft.smtp": ("connection", "memory", "session"),
}
"""The consensus core, its driver and the SMTP session: plain Python, compiled with the types of the .pxd beside each.

All or none: the modules call each other in C. Not in the abi3 wheel: through the limited API they are no
faster than the plain half."""


def plain_modules() -> tuple[str, ...]:
    """Return the modules of `PLAIN` by their whole names."""
    return tuple(f"{package}.{name}" for package, names in PLAIN.items() for name in names)


def compiled_modules(*, abi3: bool = False) -> tuple[str, ...]:
    """Return the names of all modules that a wheel has as libraries."""
    extensions = tuple(each.name for each in EXTENSIONS if each.in_limited_api or not abi3)
    return extensions if abi3 else extensions + plain_modules()
