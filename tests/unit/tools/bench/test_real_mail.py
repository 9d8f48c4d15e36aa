"""The real-mail suite sends the mail that the manual describes, and accounts for every message."""

import asyncio
import socket
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from statistics import mean, median
from typing import cast
from unittest.mock import Mock

import pytest

from benches.system.builds import THIS_BUILD
from benches.system.launcher import on_python, sendmail_of
from benches.system.realmail import network, tables
from benches.system.realmail.receiver import Arrival, ProgramSession, ReceivingSession, SmartHostSession, account
from benches.system.realmail.rounds import ROWS, WITH_WORKERS
from benches.system.realmail.slowdown import SlowClock, own_group, slow_machines
from benches.system.realmail.workloads import (
    BY_HTTP,
    KEYED,
    PACED,
    POSTED,
    SIZES_COUNT,
    WORKLOADS,
    due_times_s,
    letters,
)
from smtpraft.tools.bench.figures import Figures
from smtpraft.tools.bench.suite import BenchFailed
from smtpraft.tools.bench.targets import rows
from tests.rig.programs import needed


class Wire:
    """A transport that keeps what is written."""

    def __init__(self) -> None:
        self.written = b""

    def write(self, data: bytes) -> None:
        self.written += data

    def close(self) -> None:
        pass

    def get_extra_info(self, name: str) -> None:
        return None


@pytest.mark.parametrize(("name", "mean_kb", "recipients"), [("mx", 80, 1), ("submission", 33, 2.2), ("single", 20, 1)])
def test_sizes_and_recipients_are_those_of_the_manual(name: str, mean_kb: int, recipients: float) -> None:
    sent = letters(WORKLOADS[name], range(SIZES_COUNT))
    sizes = [len(letter.body) for letter in sent]
    assert (round(median(sizes) / 1000), round(mean(sizes) / 1000)) == (20, mean_kb)
    assert mean(len(letter.recipients) for letter in sent) == pytest.approx(recipients)
    assert all(letter.body.endswith(b"\r\n") and b"\n." not in letter.body for letter in sent)


def test_every_run_gets_the_same_mail_under_new_numbers() -> None:
    first, second = (letters(WORKLOADS["signed"], range(start, start + 50)) for start in (0, 50))
    assert [(each.recipients, each.body) for each in first] == [(each.recipients, each.body) for each in second]
    assert len({each.header for each in first + second}) == 100


def test_every_system_is_offered_its_mail_at_the_same_times() -> None:
    paced = replace(WORKLOADS["mx"], offered_per_s=100.0)
    due_s = due_times_s(paced, 1000)
    assert due_s == sorted(due_s) == due_times_s(paced, 1000)
    assert due_s[-1] == pytest.approx(10, rel=0.01)
    assert due_times_s(WORKLOADS["mx"], 3) == [0, 0, 0]


def test_a_receiver_acknowledges_the_part_of_a_message_that_it_cannot_answer() -> None:
    connection = Mock()
    transport, session = Mock(get_extra_info={"socket": connection}.get), ReceivingSession([])
    session.connection_made(transport)
    session.data_received(b"MAIL FROM:<>\r\nRCPT TO:<a@b>\r\nDATA\r\n")
    connection.setsockopt.assert_not_called()
    session.data_received(b"Subject: the first part\r\n")
    connection.setsockopt.assert_called_once_with(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)


@pytest.mark.parametrize("piece_bytes", [1, 7, 100_000])
def test_the_mail_store_notes_each_arrival_however_the_bytes_come(piece_bytes: int) -> None:
    (letter,) = letters(WORKLOADS["single"], range(41, 42))
    content = b"DKIM-Signature: v=1\r\n" + letter.header + letter.body[:5000] + b"\r\n"
    recipients = [*network.MAILBOXES[:2], "nobody@example.org"]
    envelope = "MAIL FROM:<>\r\n" + "".join(f"RCPT TO:<{each}>\r\n" for each in recipients) + "DATA\r\n"
    data = b"LHLO client\r\n" + (envelope.encode() + content + b".\r\n") * 2
    arrivals: list[Arrival] = []
    wire, session = Wire(), ReceivingSession(arrivals)
    session.connection_made(cast(asyncio.Transport, wire))
    for start in range(0, len(data), piece_bytes):
        session.data_received(data[start : start + piece_bytes])
    expected = [Arrival(41, each, 0, len(content), True, False) for each in recipients[:2]]
    assert [arrival._replace(at=0) for arrival in arrivals] == expected * 2
    assert [line[:3] for line in wire.written.splitlines()[-5:]] == [b"250", b"550", b"354", b"250", b"250"]


@pytest.mark.parametrize("piece_bytes", [1, 7, 100_000])
def test_the_program_notes_each_arrival_at_its_last_byte(piece_bytes: int) -> None:
    (letter,) = letters(POSTED["to-http"], range(41, 42))
    body = letter.header + letter.body[:5000]
    request = b"POST /mail HTTP/1.1\r\nContent-Length: %d\r\nRcpt-To: a%%2Cb@x, c@x\r\n\r\n%s" % (len(body), body[:-1])
    arrivals: list[Arrival] = []
    wire, session = Wire(), ProgramSession(arrivals)
    session.connection_made(cast(asyncio.Transport, wire))
    for count in range(2):
        for start in range(0, len(request), piece_bytes):
            session.data_received(request[start : start + piece_bytes])
        assert wire.written.count(b" 204 ") == count
        session.data_received(body[-1:])
    expected = [Arrival(41, each, 0, len(body), False, False) for each in ("a,b@x", "c@x")]
    assert [arrival._replace(at=0) for arrival in arrivals] == expected * 2


def test_a_run_is_invalid_unless_every_recipient_got_its_message_once() -> None:
    sent = letters(WORKLOADS["submission"], range(10))
    first, *others = [
        Arrival(letter.number, recipient, 0.0, len(letter.header + letter.body), True, True)
        for letter in sent
        for recipient in letter.recipients
    ]
    account(sent, [first, *others], signed=True, encrypted=True)
    for fault, instead in {
        "1 missing": [],
        "1 repeated or never sent": [first, first],
        "1 missing, 1 repeated or never sent": [others[0]],
        "1 truncated": [first._replace(size_bytes=first.size_bytes - 1)],
        "1 unsigned": [first._replace(is_signed=False)],
        "1 in clear text": [first._replace(is_encrypted=False)],
    }.items():
        with pytest.raises(BenchFailed, match=f"of 22 deliveries: {fault}$"):
            account(sent, [*instead, *others], signed=True, encrypted=True)


def test_every_row_has_a_target() -> None:
    """`large` and the rows with workers only compare builds, and `http-whole` only shows what composing costs."""
    named = {name.split(".")[2] for row in rows() for name in (row.figure, *row.over) if "smtpraft.real." in name}
    measured = {*ROWS, *PACED.values(), *KEYED, *POSTED, *BY_HTTP}
    assert named == measured - {"keyed", "large", "http-whole", *WITH_WORKERS}


def test_keyed_mail_differs_from_its_baseline_by_a_key_that_never_recurs() -> None:
    plain = letters(KEYED["no-key"], range(50))
    keyed, later = (letters(KEYED["key"], range(start, start + 50)) for start in (0, 50))
    assert [each._replace(header=each.header.partition(b"\r\n")[2]) for each in keyed] == plain
    keys = {each.header.partition(b"\r\n")[0] for each in keyed + later}
    assert len(keys) == 100
    assert all(key.startswith(b"Idempotency-Key: ") for key in keys)


@pytest.mark.parametrize(("sender", "code"), [(network.PROVIDER_ACCOUNT, b"250"), (network.USER, b"550")])
def test_the_provider_refuses_a_sender_that_was_not_rewritten(sender: str, code: bytes) -> None:
    wire, session = Wire(), SmartHostSession([], only_sender=network.PROVIDER_ACCOUNT)
    session.connection_made(cast(asyncio.Transport, wire))
    session.data_received(f"EHLO client\r\nAUTH PLAIN AGEAYg==\r\nMAIL FROM:<{sender}>\r\n".encode())
    assert b"250-DSN" in wire.written.splitlines()
    assert [line[:3] for line in wire.written.splitlines()[-2:]] == [b"235", code]


def test_keyed_mail_is_compared_with_plain_mail_within_each_round() -> None:
    values = {"smtpraft.real.no-key.cpu_us": [100.0, 200.0, 400.0], "smtpraft.real.key.cpu_us": [150.0, 900.0, 400.0]}
    values |= {"smtpraft.real.no-key.rate": [40.0, 20.0, 10.0], "smtpraft.real.key.rate": [30.0, 4.0, 10.0]}
    assert tables.keyed(Figures(values=values))[1] == [["`key`: with a key", "0.75", "1.50"]]


def test_postfix_is_compared_with_the_busiest_node() -> None:
    values = {"postfix.real.mx.cpu_us": [900.0, 1200.0], "smtpraft.real.mx.busiest_cpu_us": [300.0, 300.0]}
    assert tables.per_machine(Figures(values=values), "real.mx") == "3.5"
    assert tables.per_machine(Figures(values=values), "real.sendmail") == ""


def test_the_model_is_compared_with_postfix_within_each_round_and_only_where_it_ran() -> None:
    values = {"smtpraft.real.mx.rate": [1.0], "postfix.real.mx.rate": [2.0]}
    values |= {"postfix.model.mx.4.rate": [100.0, 200.0, 400.0], "workers0.model.mx.4.rate": [90.0, 400.0, 200.0]}
    assert tables.by_cores(Figures(values=values))[1] == [["`mx`", "", "0.9", ""]]
    values["workers2.model.mx.4.rate"] = [150.0, 300.0, 600.0]
    assert tables.by_cores(Figures(values=values))[1][1] == ["`mx`, 2 workers", "", "1.5", ""]
    assert tables.speed(Figures(values=values))[1][0][1:3] == ["1/s", "2/s"], "the README has no model"
    for setup, ours in {"measured": 200.0, "shared": 240.0}.items():
        values |= {f"workers0.model.mx.{setup}.rate": [ours], f"postfix.model.mx.{setup}.rate": [100.0]}
    assert tables.model_check(Figures(values=values))[1] == [["mx", "2.00", "2.40", "1.20"]]


def test_a_slowed_clock_falls_behind_and_keeps_its_lag(tmp_path: Path) -> None:
    needed("gcc", "gcc")
    clock = SlowClock(tmp_path)
    script = "import sys, time\nfor _ in sys.stdin: print(time.monotonic_ns(), flush=True)"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-Sc", script], env=clock.environ, **pipes) as child:

        def read() -> int:
            print(file=child.stdin, flush=True)
            return int(child.stdout.readline())

        assert time.monotonic_ns() <= read() <= time.monotonic_ns()
        with clock.slowed(1000):
            began, first, last, ended = time.monotonic_ns(), read(), read(), time.monotonic_ns()
        assert 0 <= last - first <= (ended - began) / 1000 + 2
        assert last <= read() <= time.monotonic_ns() - (ended - began) * 0.99


def test_each_thread_gets_one_slow_core_of_its_machine_and_is_released() -> None:
    if (home := own_group()) is None:
        pytest.skip("needs root, and control groups of version 1")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        with slow_machines([[child.pid]], cores=4, factor=10):
            (group,) = home.glob(f"smtpraft-model-*/0/{child.pid}")
            assert (group / "tasks").read_text().split() == [str(child.pid)]
            limits = [
                [int((each / f"cpu.cfs_{name}_us").read_text()) for name in ("quota", "period")]
                for each in (group, group.parent)
            ]
            assert [quota / period for quota, period in limits] == [0.1, 0.4]
        assert not group.parents[1].exists()
        assert str(child.pid) in (home / "tasks").read_text().split()


def test_a_slow_moment_of_the_machine_does_not_count_against_a_build() -> None:
    values = {"before.real.sendmail.cpu_us": [50.0], "smtpraft.real.sendmail.cpu_us": [40.0]}
    for system, costs in {"before": (100.0, 40.0, 10.0), "smtpraft": (180.0, 40.0, 20.0)}.items():
        for quantity, cost in zip(("cpu_us", "leader_loop_us", "clients_cpu_us"), costs, strict=True):
            values[f"{system}.real.mx.{quantity}"] = [cost]
    assert tables.cpu_against_before(Figures(values=values))[1] == [["sendmail", "0.80", ""], ["mx", "0.90", "0.50"]]


@pytest.mark.nodes
def test_sendmail_runs_through_the_launcher_of_the_package(tmp_path: Path) -> None:
    deb = pytest.importorskip("release.deb", reason="not in a tree of the source")
    (sendmail,) = map(Path, sendmail_of(THIS_BUILD, tmp_path / "package"))
    assert sendmail.read_text().splitlines()[0].split()[1:] == deb.PROGRAM.splitlines()[0].split()[1:]
    assert subprocess.run([sendmail, "-bi"], capture_output=True, check=False).returncode == 0


@pytest.mark.nodes
def test_a_build_runs_on_another_python_also_as_sendmail(tmp_path: Path) -> None:
    pytest.importorskip("release.deb", reason="not in a tree of the source")
    program = on_python(THIS_BUILD, Path(sys.executable), tmp_path / "environment")
    assert program.is_relative_to(tmp_path)
    for command in ([str(program), "--version"], [*sendmail_of(program, tmp_path / "package"), "-bi"]):
        assert subprocess.run(command, capture_output=True, check=False, cwd=tmp_path).returncode == 0


def test_the_control_shows_the_noise_beside_the_difference_of_two_builds() -> None:
    costs = {"before": [100.0, 200.0], "smtpraft": [110.0, 260.0], "control": [90.0, 220.0]}
    values = {f"{system}.real.relay.cpu_us": each for system, each in costs.items()}
    values |= {f"{system}.real.relay.clients_cpu_us": [10.0, 10.0] for system in ("before", "smtpraft")}
    values["control.real.relay.clients_cpu_us"] = [9.0, 11.0]
    [line] = tables.cpu_beside_control(Figures(values=values))[1]
    assert line == ["relay", "1.200 ± 0.100", "1.000 ± 0.100", "1.200 ± 0.100", "1.000 ± 0.000"]


def test_two_builds_are_compared_within_each_round() -> None:
    figures = Figures(values={"before.real.mx.rate": [10.0, 40.0], "smtpraft.real.mx.rate": [20.0, 40.0]})
    [(name, *_, ratio)] = tables.against_before(figures)[1]
    assert (name, ratio) == ("mx.rate", "1.50 (1.00 to 2.00)")
