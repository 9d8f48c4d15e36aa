"""Simulated mail takes the same paths as on a real node: the compiled fast path, the Python session, and chunks."""

from __future__ import annotations

import pytest

from smtpraft.delivery import reporter
from smtpraft.smtp import server
from smtpraft.smtp.server import SmtpServer
from smtpraft.spool import commands
from smtpraft.spool.uploads import Uploads
from smtpraft.tools.simulator.campaign import RunSpec, run_spec
from smtpraft.tools.simulator.mail.checker import MailChecker
from smtpraft.tools.simulator.mail.traffic import MailTraffic


def history(order: RunSpec) -> tuple[object, ...]:
    _, result = run_spec(order)
    assert not result.failed, f"{result.rule}: {result.text}\nagain: {order.replay()}"
    return result.digest, result.events, result.commits, result.messages, result.repeats


@pytest.mark.skipif(server.Front is None, reason="the lane is switched off, or not compiled")
@pytest.mark.parametrize(
    "faults",
    [
        "isolate-leader transfer",
        *(pytest.param(each, marks=pytest.mark.slow) for each in ("crash power", "pause exile")),
    ],
)
@pytest.mark.nodes
def test_a_seed_has_the_same_history_with_and_without_the_smtp_fast_path(
    faults: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The fast path replies at commit, or hands the message to the Python session when the leader changes."""
    order = RunSpec(2, nodes=3, only=frozenset({"mail", *faults.split()}))
    statistics = []
    start = SmtpServer.start

    async def watched(self: SmtpServer) -> None:
        statistics.append(self.statistics)
        await start(self)

    monkeypatch.setattr(SmtpServer, "start", watched)
    monkeypatch.setattr(SmtpServer, "use_lane", use_lane := counted(SmtpServer.use_lane))
    with_front = history(order)
    assert use_lane.calls, "without the lane the front only reads"
    in_lane = sum(each.messages_in_lane for each in statistics)
    assert 0 < in_lane < sum(each.messages_received for each in statistics)
    monkeypatch.setattr(server, "Front", None)
    assert history(order) == with_front


@pytest.mark.nodes
def test_mail_without_faults_takes_the_fast_path_and_chunks_in_the_formats_of_level_3(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Clients still disconnect and destinations still refuse. The checker must read the recorded deliveries."""
    monkeypatch.setattr(Uploads, "accept", accept := counted(Uploads.accept))
    monkeypatch.setattr(MailTraffic, "check_all", check_all := counted(MailTraffic.check_all))
    monkeypatch.setattr(MailChecker, "check", check := counted(MailChecker.check))
    _, result = run_spec(RunSpec(5, nodes=3, seconds=12, only=frozenset({"mail"})))
    assert not result.failed, f"{result.rule}: {result.text}"
    assert result.messages > 50
    assert accept.calls, "one message in 15 is long"
    assert set(result.lane) == (set() if server.Front is None else {"front", "lane", "round", "ledger"})
    headers = [commands.decode(command.data)[1] for _, command in check_all.arguments[1]]
    accepted = [header for header in headers if isinstance(header, commands.FullAcceptHeader)]
    reported = [header for header in headers if isinstance(header, commands.FullOutcomesHeader)]
    assert any(header.message_id.endswith("@client.example>") for header in accepted)
    assert any(header.outcomes[0].results[0].server for header in reported)
    assert accepted[-1].recipients[0] in {recipient for recipient, _ in check.arguments[1]}


@pytest.mark.nodes
def test_fast_jobs_deliver_messages_with_several_recipients(monkeypatch: pytest.MonkeyPatch) -> None:
    ordinals = set()
    deliver = reporter.fast_delivery

    def watched(job, *arguments):
        ordinals.update(job.ordinals)
        return deliver(job, *arguments)

    monkeypatch.setattr(reporter, "fast_delivery", watched)
    for seed in range(2, 8):  # not every history has such a message on the fast path
        history(RunSpec(seed, nodes=3, only=frozenset({"mail"})))
        if ordinals > {0}:
            break
    assert ordinals > {0}


def counted(method):
    def call(*arguments):
        call.calls += 1
        call.arguments = arguments
        return method(*arguments)

    call.calls = 0
    return call
