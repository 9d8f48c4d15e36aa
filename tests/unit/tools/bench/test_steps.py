"""The probe of `benches.steps`, and the rule by which a stage has grown too much."""

import os
import subprocess
import sys
from pathlib import Path

from benches.steps.counting import read_counts
from benches.steps.guard import complaints
from benches.steps.probe import sitecustomize as probe

SESSION = {"smtp/handler.py:first": 600, "smtp/handler.py:second": 400}
PRODUCT = """\
import os, signal, string

def before_the_signal(): pass
def alone(): pass
def with_a_library(): string.capwords("")
def in_a_child(): pass

before_the_signal()
signal.raise_signal({start})
for _ in range(3):
    alone()
with_a_library()
if os.fork():
    os.wait()
else:
    in_a_child()
    alone()
"""


def test_the_probe_counts_from_its_signal_with_libraries_and_forked_children(tmp_path: Path) -> None:
    script, folder = tmp_path / "smtpraft" / "product.py", tmp_path / "counts"
    script.parent.mkdir()
    folder.mkdir()
    script.write_text(PRODUCT.format(start=probe.START))
    environ = os.environ | {"PYTHONPATH": str(Path(probe.__file__).parent), probe.FOLDER_VARIABLE: str(folder)}
    subprocess.run([sys.executable, script], env=environ, check=True)
    calls, bytecodes = read_counts(folder)
    assert "product.py:before_the_signal" not in calls
    assert calls["product.py:alone"] == 4
    assert calls["product.py:with_a_library"] == 2
    assert bytecodes["product.py:alone"] == 4 * bytecodes["product.py:in_a_child"] > 0


def test_a_stage_may_grow_by_less_than_five_percent() -> None:
    assert not complaints(SESSION, SESSION | {"smtp/handler.py:second": 449})


def test_a_complaint_names_the_functions_that_have_grown() -> None:
    now = {"smtp/handler.py:first": 590, "smtp/handler.py:second": 420, "smtp/handler.py:new": 40}
    assert complaints(SESSION, now) == [
        '"session" has grown from 1000 to 1050 bytecodes:',
        "     +40 smtp/handler.py:new",
        "     +20 smtp/handler.py:second",
    ]


def test_a_stage_that_a_row_did_not_use_is_guarded_too() -> None:
    assert not complaints(SESSION, SESSION | {"smtp/signing.py:sign": 19})
    assert complaints(SESSION, SESSION | {"smtp/signing.py:sign": 20})


def test_a_stage_with_batches_and_timers_is_not_guarded() -> None:
    assert not complaints(SESSION, SESSION | {"spool/history/keeper.py:write": 5000})
