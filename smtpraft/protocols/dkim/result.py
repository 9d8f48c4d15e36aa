"""The result of verifying one signature. Unlike `verifier`, this module does not import `cryptography`."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class DkimResult:
    """The result for one signature."""

    result: str
    domain: str = ""
    """`d=` in canonical form; empty if it is not a valid name."""
    selector: str = ""
    """`s=`, likewise."""
    reason: str = ""
    """Why the signature does not pass. A fixed text that quotes nothing from the message."""
