"""`sendmail` runs once for each message, so it loads little and waits for nothing."""

import asyncio
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import smtpraft
from smtpraft.cli.sendmail.servers import SubmissionServer
from smtpraft.cli.sendmail.submission import SubmissionConnection
from smtpraft.client.exits import Exit
from tests.rig.certificates import Authority, context
from tests.rig.servers.smtp_server import OK, Sink

NOT_NEEDED = {"argparse", "asyncio", "dataclasses", "json", "pkgutil", "smtpraft.cli.sendmail.dialogue", "ssl"}
NOT_NEEDED |= {"annotationlib", "contextlib", "glob", "ipaddress", "pathlib", "typing"}
NOT_NEEDED |= {"encodings.idna", "tomllib"}  # for an ASCII host name, on a machine without a node
CALLS = {
    "plain": ["-f", "a@example.org", "b@example.org"],
    "cron": ["-FCronDaemon", "-i", "-B8BITMIME", "-oem", "root"],
    "php": ["-t", "-i"],
    "mail": ["-oi", "-f", "a@example.org", "-t"],
}
# -S, because the .pth files of a virtual environment import modules, which would hide them here.
REPORTING = """\
import sys
sys.path.append({root!r})
from smtpraft.cli import main
from smtpraft.cli.sendmail import aliases
from smtpraft.client import local_node
from smtpraft.protocols.mail import hostdomain
local_node.ETC = {etc!r}
aliases.FILE = {etc!r} + "/system-aliases"
hostdomain.MAILNAME_FILE = {etc!r} + "/mailname"
assert main(sys.argv[1:]) == 0
print(*sys.modules)
"""


async def loaded_by(words: list[str], etc: Path) -> set[str]:
    (etc / "system-aliases").write_text("postmaster: root\nroot: b@example.org\n")
    (etc / "mailname").write_text("host.example.org\n")
    script = REPORTING.format(root=str(Path(smtpraft.__file__).parents[1]), etc=str(etc))
    line = [sys.executable, "-I", "-S", "-c", script, "sendmail", *words]
    text = "To: Bob <b@example.org>\nSubject: s\n\ntext\n"
    ended = await asyncio.to_thread(subprocess.run, line, input=text, capture_output=True, text=True, check=True)
    return set(ended.stdout.split())


@pytest.mark.parametrize("caller", CALLS)
async def test_an_ordinary_message_is_sent_without_the_modules_of_other_commands(caller: str, tmp_path: Path) -> None:
    async with Sink() as sink:
        loaded = await loaded_by(["--servers", f"127.0.0.1:{sink.port}", *CALLS[caller]], tmp_path)
    assert len(sink.received) == 1
    assert loaded & NOT_NEEDED == set()


async def test_a_local_node_with_tls_adds_only_toml_and_ssl(tmp_path: Path) -> None:
    async with Sink(tls=context(Authority().issue("mx1.example.org"))) as sink:
        (tmp_path / "mx1.toml").write_text(f'[smtp]\nlisten = ["0.0.0.0:{sink.port}"]\nmax_recipients = 100\n')
        loaded = await loaded_by(CALLS["cron"], tmp_path)
    assert len(sink.received) == 1
    assert loaded & NOT_NEEDED == {"ssl", "tomllib"}


@pytest.mark.parametrize(("arguments", "is_frozen"), [("", True), ("sys.argv[1:]", False)], ids=["program", "caller"])
def test_the_collector_stays_on_and_skips_only_the_programs_modules(arguments: str, is_frozen: bool) -> None:
    script = (
        "import gc, os, sys; from smtpraft.cli import main; os._exit = int; before = gc.get_freeze_count(); "
        f"main({arguments}); print(gc.isenabled(), gc.get_freeze_count() > before + 1000)"
    )
    ended = subprocess.run(
        [sys.executable, "-c", script, "sendmail", "-bi"], capture_output=True, text=True, timeout=60, check=True
    )
    assert ended.stdout == f"True {is_frozen}\n"


@pytest.mark.parametrize(("arguments", "end"), [("", ""), ("sys.argv[1:]", "cleaned up\n")], ids=["program", "caller"])
async def test_the_program_ends_without_cleaning_up_but_with_its_output_and_status(arguments: str, end: str) -> None:
    script = (
        "import atexit, sys; from smtpraft.cli import main; atexit.register(print, 'cleaned up'); "
        f"sys.exit(main({arguments}))"
    )
    async with Sink(lambda stage, _: "550 5.1.1 unknown" if stage == "rcpt" else OK) as sink:
        line = [sys.executable, "-c", script, "sendmail", "--servers", f"127.0.0.1:{sink.port}", "-bv", "b@example.org"]
        ended = await asyncio.to_thread(subprocess.run, line, capture_output=True, text=True, timeout=60, check=False)
    assert (ended.returncode, ended.stdout) == (Exit.NO_SUCH, f"b@example.org... 550 5.1.1 unknown\n{end}")


def test_the_final_dot_does_not_wait_for_the_acknowledgement_of_the_text() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        SubmissionConnection(SubmissionServer(*listener.getsockname()), 60.0) as connection,
    ):
        assert connection.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
