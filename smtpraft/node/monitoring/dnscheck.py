"""Runs the check of `smtpraft dns` in a child process, so that neither its imports nor its work cost the node time.

The child, `smtpraft.cli.dns.child`, reads a `DnsCheckRequest` and writes a `DnsCheckView`, both as JSON.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from typing import Final

import msgspec
from msgspec import Struct

from smtpraft.admin.domains import DnsCheckView
from smtpraft.admin.views import JsonObject
from smtpraft.config import Config
from smtpraft.runtime.environment import child_environment

CHECK_S: Final = 60.0


class DnsCheckRequest(Struct):
    """The running configuration, and the answers of `/v1/identities` and `/v1/certificates`."""

    config: Config
    identities: JsonObject
    certificates: JsonObject


async def check_dns(request: DnsCheckRequest) -> DnsCheckView:
    """Return the result of the check. If the child fails, the result has no records, and says why."""
    try:
        child = subprocess.Popen(  # noqa: ASYNC220 -- a millisecond; the loops' own way may copy the page tables
            [sys.executable, "-P", "-m", "smtpraft.cli.dns.child"],
            env={**child_environment(), "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            process_group=0,
        )
    except OSError as error:
        return failed_check(str(error))
    try:
        return await asyncio.to_thread(_converse, child, request)
    finally:
        child.kill()  # if this task is cancelled, that ends the thread too


def failed_check(reason: str) -> DnsCheckView:
    """Return the result of a check that could not be made."""
    return DnsCheckView(time.time(), problems=[f"DNS was not checked: {reason}; run `smtpraft dns`"])


def _converse(child: subprocess.Popen[bytes], request: DnsCheckRequest) -> DnsCheckView:
    with child:
        try:
            output, _ = child.communicate(msgspec.json.encode(request), CHECK_S)
        except subprocess.TimeoutExpired:
            child.kill()
            return failed_check(f"it took more than {CHECK_S:.0f} s")
    try:
        return msgspec.json.decode(output, type=DnsCheckView)
    except msgspec.DecodeError:
        return failed_check(f"its process ended with status {child.returncode}")
