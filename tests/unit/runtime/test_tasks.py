"""No background task ends unnoticed."""

import asyncio
import logging
import re
from pathlib import Path

import pytest

import smtpraft
from smtpraft.node.supervisor import KINDS_MAX, NodeSupervisor, PartDied
from smtpraft.runtime.tasks import Tasks, supervise

log = logging.getLogger(__name__)


async def fail():
    raise ValueError("planted")


async def test_a_vital_task_that_fails_is_logged_and_stops_the_node(caplog):
    with supervise(supervisor := NodeSupervisor()):
        tasks = Tasks(log, vital=True)
    tasks.start(fail(), "sweep")
    with pytest.raises(PartDied, match="sweep") as raised:
        await supervisor.watch()
    assert str(raised.value.__cause__) == "planted"
    assert "task failed task='sweep'" in caplog.text
    assert "ValueError: planted" in caplog.text


async def test_other_tasks_that_fail_are_listed_by_kind_up_to_a_limit():
    with supervise(supervisor := NodeSupervisor()):
        tasks = Tasks(log, vital=False)
    await asyncio.wait([tasks.start(fail(), f"mta-sts {domain}") for domain in ("a.example", "b.example")])
    assert supervisor.failed_tasks() == ["mta-sts"]
    await asyncio.wait([tasks.start(fail(), f"kind-{number}") for number in range(2 * KINDS_MAX)])
    assert len(supervisor.failed_tasks()) == KINDS_MAX
    assert not tasks.running


async def test_a_part_that_a_task_creates_later_has_the_same_supervisor():
    async def create_part():
        await asyncio.wait([Tasks(log, vital=False).start(fail(), "late")])

    with supervise(supervisor := NodeSupervisor()):
        creating = asyncio.create_task(create_part())
    await creating
    assert supervisor.failed_tasks() == ["late"]


async def test_a_task_that_is_started_at_the_request_of_a_thread_passes_the_supervisor_on():
    """The apply thread announces mail, a courier starts, and creates the watchdog of its server."""
    loop, ended = asyncio.get_running_loop(), asyncio.Event()

    async def create_part():
        await asyncio.wait([Tasks(log, vital=False).start(fail(), "late")])
        ended.set()

    with supervise(supervisor := NodeSupervisor()):
        tasks = Tasks(log, vital=True)
        await loop.run_in_executor(None, loop.call_soon_threadsafe, tasks.start, create_part(), "courier")
        await ended.wait()
    assert supervisor.failed_tasks() == ["late"]


async def test_closing_waits_for_the_tasks_and_reports_no_cancellation(caplog):
    failures, cleaned = [], []

    async def work():
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            cleaned.append(True)

    tasks = Tasks(log, vital=True, on_failure=lambda *failure: failures.append(failure))
    tasks.start(work(), "work")
    await asyncio.sleep(0)
    await tasks.close()
    assert (cleaned, failures, caplog.records) == ([True], [], [])


def test_a_task_that_no_tasks_object_starts_has_a_reader_for_its_result():
    """A new entry belongs here only if the task's creator awaits it, or passes its exception on."""
    package = Path(smtpraft.__file__).parent
    bare = re.compile(r"(?:asyncio|loop|loop\(\))\.(?:create_task|ensure_future)\(")
    found = {
        str(name): count
        for path in package.rglob("*.py")
        if (name := path.relative_to(package)).parts[0] not in ("cli", "setup", "tools")
        and (count := len(bare.findall(path.read_text())))
    }
    assert found == {
        "runtime/tasks.py": 1,
        "delivery/couriers/smtp.py": 1,
        "delivery/smtp/first_server.py": 1,
        "policy/filters/senders/blocklists.py": 1,
        "policy/filters/senders/checks.py": 2,
        "node/daemon.py": 1,
        "settings/reload.py": 1,
        "smtp/checks/chain.py": 1,
        "smtp/checks/senders.py": 2,
        "spool/client.py": 1,
        "spool/history/feed.py": 1,
        "spool/uploads.py": 1,
    }
