"""Short trials of the benchmarks of real and mixed mail, with real nodes and Postfix in namespaces of their own."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from benches.system.realmail.suite import why_not
from benches.system.realmail.workloads import KEYED
from tests.rig.programs import missing

pytestmark = [pytest.mark.slow, pytest.mark.serial, pytest.mark.timeout(400)]


def trial(module: str, *options: str) -> str:
    return output_of(module, "--quick", "--rounds=1", *options)


def output_of(module: str, *options: str) -> str:
    if reason := why_not():
        missing(reason)
    command = [sys.executable, "-m", module, *options]
    done = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_a_small_newsletter_and_the_other_mail_arrive_through_both_systems() -> None:
    """Its 80 domains have a dead and a silent server, which the run does not wait for."""
    options = ["--loads=newsletter", "--scale=0.004", "--systems=workers,postfix", "--tls", "--limit-s=120"]
    tables = trial("benches.system.mixed", *options)
    assert len(re.findall(r" 0 of \d+$", tables, re.MULTILINE)) == 6  # the other mail, and both kinds of reset
    assert "not finished" not in tables


def test_a_large_message_and_notes_arrive_through_the_relay_of_both_systems() -> None:
    options = ["--loads=narrow-relay", "--scale=0.05", "--systems=smtpraft,postfix", "--limit-s=120"]
    tables = trial("benches.system.mixed", *options)
    assert len(re.findall(r" note .* 0 of \d+$", tables, re.MULTILINE)) == 2
    assert "not finished" not in tables


def test_the_loads_for_slow_servers_arrive_through_both_systems() -> None:
    assert trial("benches.system", "--only=slow").count(": time ÷ Postfix's") == 4


def test_the_mail_of_a_domain_passes_all_checks_of_both_systems() -> None:
    tables = trial("benches.system", "--only=real.domain")
    assert "`domain`: " in tables
    assert "domain at one offered rate" in tables


def test_all_keyed_mail_arrives_through_both_systems() -> None:
    tables = trial("benches.system", "--only=real.keyed")
    assert all(f"`{row}`: " in tables for row in KEYED if row != "no-key")  # the others are divided by that one


def test_all_mail_reaches_the_program_and_each_delivery_to_the_store_has_its_copy() -> None:
    tables = trial("benches.system", "--only=program,copies")
    assert "to-http: messages/s to a program" in tables
    assert "CPU with mailbox copies" in tables


def test_all_mail_that_is_posted_arrives_signed() -> None:
    assert "http-kept: messages/s by HTTP" in trial("benches.system", "--only=http")


def test_a_large_message_reaches_the_slow_program() -> None:
    tables = trial("benches.system.mixed", "--loads=program", "--scale=0.03", "--systems=smtpraft,postfix")
    assert re.search(r"^program +smtpraft +[\d.]+ s ", tables, re.MULTILINE)


def test_the_memory_benchmark_accounts_for_its_mix_of_mail() -> None:
    assert "`steady`: 100 messages" in output_of("benches.system.memory", "--only=steady", "--messages=100")
