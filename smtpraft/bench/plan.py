"""The context of a benchmark suite: where to record figures, how much work to do, and how to report progress."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from smtpraft.bench.figures import Figures


@dataclass
class BenchPlan:
    """The settings and outputs that every suite receives."""

    figures: Figures
    directory: Path
    rounds: int
    quick: bool
    say: Callable[[str], None]
    target: Sequence[int] = ()
    """The SMTP ports of an already running cluster. If empty, the suite starts its own."""

    def seconds(self, usual: float) -> float:
        """Return the duration of a run: `usual` seconds, but at most 0.5 in quick mode."""
        return min(usual, 0.5) if self.quick else usual

    def count(self, usual: int, quick: int) -> int:
        """Return `quick` in quick mode, otherwise `usual`."""
        return quick if self.quick else usual

    @contextmanager
    def place(self, name: str) -> Iterator[Path]:
        """Yield a temporary directory and remove it afterwards."""
        path = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=self.directory))
        path.chmod(0o755)  # a compared system, such as Postfix, may run as another user
        try:
            yield path
        finally:
            shutil.rmtree(path, ignore_errors=True)
