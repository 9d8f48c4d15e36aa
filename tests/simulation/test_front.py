"""Simulated mail takes the same paths as on a real node: the compiled fast path, the Python session, and chunks."""

from __future__ import annotations

import pytest

from smtpraft.simulator.campaign import RunSpec, run_spec
from smtpraft.simulator.mail.checker import MailChecker
from smtpraft.simulator.mail.traffic import MailTraffic
from smtpraft.smtp import SmtpServer, server
from smtpraft.spool import commands
from smtpraft.spool.uploads import Uploads


def history(order: RunSpec) -> tuple[object, ...]:
    _, day = run_spec(order)
    assert not day.failed, f"{day.rule}: {day.text}\nagain: {order.replay()}"
    return day.digest, day.events, day.commits, day.messages, day.repeats


@pytest.mark.skipif(server.Front is None, reason="the lane is switched off, or not compiled")
@pytest.mark.parametrize("faults", ["crash power", "isolate-leader transfer", "pause exile"])
def test_a_seed_is_the_same_history_with_and_without_the_front(faults: str, monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_long_letters_travel_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Uploads, "accept", accept := counted(Uploads.accept))
    history(RunSpec(5, nodes=3, seconds=12, only=frozenset({"mail"})))  # some 80 messages; one in 15 is long
    assert accept.calls


def test_mail_is_proposed_in_the_versions_of_level_3(monkeypatch: pytest.MonkeyPatch) -> None:
    """And the checker reads them: it needs the recorded deliveries to judge a duplicate."""
    monkeypatch.setattr(MailTraffic, "check_all", check_all := counted(MailTraffic.check_all))
    monkeypatch.setattr(MailChecker, "check", check := counted(MailChecker.check))
    history(RunSpec(2, nodes=3, seconds=3, only=frozenset({"mail"})))
    headers = [commands.decode(command.data)[1] for _, command in check_all.arguments[1]]
    accepted = [header for header in headers if isinstance(header, commands.FullAcceptHeader)]
    reported = [header for header in headers if isinstance(header, commands.FullOutcomesHeader)]
    assert any(header.message_id.endswith("@client.example>") for header in accepted)
    assert any(header.outcomes[0].results[0].server for header in reported)
    assert accepted[-1].recipients[0] in check.arguments[1]


def counted(method):
    def call(*arguments):
        call.calls += 1
        call.arguments = arguments
        return method(*arguments)

    call.calls = 0
    return call
