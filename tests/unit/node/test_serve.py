"""The process-wide setup that `smtpraft serve` performs before it runs a node."""

from __future__ import annotations

import subprocess
import sys

import pytest

REPORT_INTERVAL = """
import sys
from smtpraft.cli import main
from smtpraft.node import serve

async def run(self):
    print(sys.getswitchinterval())
    return 0

serve.Daemon.run = run
sys.exit(main(["serve"]))
"""


def test_a_node_runs_with_a_short_switch_interval() -> None:
    done = subprocess.run([sys.executable, "-c", REPORT_INTERVAL], capture_output=True, text=True, check=True)
    assert float(done.stdout) == pytest.approx(0.0002, abs=2e-6)
