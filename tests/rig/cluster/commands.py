"""Runs `smtpraft` commands, as a process or in this one."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from smtpraft.cli.entry import main
from smtpraft.demo.nodes import DemoNode


async def smtpraft(*arguments: str | Path) -> tuple[int, str, str]:
    """Run a command; return its exit status, what it said and what it complained of."""
    environ = {name: value for name, value in os.environ.items() if not name.startswith("SMTPRAFT_")}
    process = await asyncio.to_thread(
        subprocess.run,
        [sys.executable, "-m", "smtpraft", *map(str, arguments)],
        capture_output=True,
        text=True,
        timeout=60,
        env=environ,
    )
    return process.returncode, process.stdout, process.stderr


def config_of(node: DemoNode) -> Path:
    return node.directory / "smtpraft.toml"


async def typed(capsys: pytest.CaptureFixture[str], *words: str) -> tuple[int, str, str]:
    """Return exit status, output and errors of a command line."""
    capsys.readouterr()
    status = await asyncio.to_thread(main, words)
    output, errors = capsys.readouterr()
    return status, output, errors


def words_of(example: str) -> list[str]:
    """Return the arguments that a shell passes to smtpraft."""
    program, *words = shlex.split(re.split(r" [<>|] ", example.replace("\\\n", ""))[0], comments=True)
    assert program == "smtpraft"
    return words


async def typed_at(port: int, *words: str) -> tuple[int, str, str]:
    command = (sys.executable, "-m", "smtpraft", *words, "--endpoints", f"127.0.0.1:{port}")
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, stdout=pipe, stderr=pipe)
    output, errors = await process.communicate()
    assert process.returncode is not None
    return process.returncode, output.decode(), errors.decode()


async def command(node: DemoNode, *words: str) -> subprocess.CompletedProcess[str]:
    line = [sys.executable, "-m", "smtpraft", *words, "--endpoints", f"127.0.0.1:{node.admin_port}"]
    return await asyncio.to_thread(subprocess.run, line, capture_output=True, text=True, check=False)


async def run(node: DemoNode, *arguments: str) -> tuple[int | None, str, str]:
    command = (sys.executable, "-m", "smtpraft", *arguments, "--endpoints", f"127.0.0.1:{node.admin_port}")
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, stdout=pipe, stderr=pipe, env=os.environ | {"TZ": "UTC"})
    out, errors = await process.communicate()
    return process.returncode, out.decode(), errors.decode()
