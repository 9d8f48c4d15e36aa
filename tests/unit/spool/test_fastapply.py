"""The compiled ledger and the plain queue agree on any log: digest, tables, results, and changes for delivery.

Each history is written as nodes would write it that look at what the queue holds. One machine applies it by the queue
alone, entry by entry; two others in the same random transactions, with and without a ledger.
"""

import gc
import random
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from itertools import batched
from pathlib import Path
from typing import Final

import apsw
import pytest
from msgspec.structs import replace

from smtpraft import fastlog
from smtpraft.cluster.base import entry_format
from smtpraft.cluster.base.level import LEVEL, Level, mark
from smtpraft.cluster.base.machine import NoRoom
from smtpraft.cluster.state.applier import LAZY_S, Applier, ApplyResult, Batch
from smtpraft.cluster.state.members import Member, encode_found
from smtpraft.spool import commands, queue
from smtpraft.spool import machine as spool_machine
from smtpraft.spool.database import fingerprints
from smtpraft.spool.history_journal import LATE_MS, JournalBatch
from smtpraft.spool.machine import SpoolMachine
from smtpraft.spool.records import Space
from smtpraft.spool.types import (
    Changes,
    DsnRequest,
    Envelope,
    Expansion,
    Forwarded,
    HeaderSummary,
    MailReport,
    MessageId,
    Outcome,
    Provenance,
    RecipientState,
    ReportedMessage,
    id_of_entry,
    number_of,
)
from smtpraft.spool.types import Result as Attempt
from smtpraft.types import NodeId
from tests.rig import long_forms
from tests.rig.parts.spool import START_MS, A, B, C, outcomes_command, tables

pytestmark = pytest.mark.skipif(not spool_machine.COMPILED, reason="the fast path is disabled or not built")

NODES: Final = (A, B, C)
DELIVERED: Final = RecipientState.DELIVERED
PLAIN: Final = Envelope("alice@example.org", ("bob@example.net",), client_host="192.0.2.1", helo="mail.example.org")
FULL: Final = replace(PLAIN, trace="5f1c09e2-12", tls="TLSv1.3 some cipher", message_id="<1@example.org>")
ADDRESSES: Final = tuple(f"u{number}@example.net" for number in range(21))
UNUSUAL: Final = (
    replace(PLAIN, recipients=ADDRESSES),
    replace(FULL, rules=("zoë",)),
    Envelope("zoë@example.org", ("bob@example.net",), smtputf8=True),
    Envelope("alice@example.org", ('"bob \\"b\\""@example.net',), auth="alice"),
    Envelope("alice@example.org", ("bob@example.net",), dsn=DsnRequest("HDRS", "id", (("SUCCESS", ""),))),
    Envelope("alice@example.org", ("bob@example.net",), forwarded=Forwarded("SRS0=x@example.com", (0,))),
    Envelope("alice@example.org", ("bob@example.net",), held="quarantined"),
    replace(FULL, message_id="<zoë@example.org>"),
    replace(FULL, held="quarantined"),
    replace(FULL, summary=HeaderSummary("zoë@example.org", "\x1b")),
    replace(FULL, summary=HeaderSummary(subject=bytes(256))),
    replace(FULL, fingerprint=bytes(16)),
    replace(FULL, is_posted=True, reports=(MailReport(ReportedMessage(1 << 12, 1, "a@b"), "unclear"),)),
    replace(FULL, dsn=DsnRequest("", "", (("", "utf-8;zoë@example.net"),))),
    replace(FULL, provenance=Provenance(replaces=1 << 12)),
    replace(FULL, provenance=Provenance(settled=("carol@example.net",))),
    replace(FULL, forwarded=Forwarded("SRS0=x@example.com", (0,))),
)
LOGGED_IN: Final = replace(FULL, auth="alice")
JUDGED: Final = replace(FULL, recipients=ADDRESSES[:3], sender_results="spf=pass", rules=("one", "two"))
DSN: Final = DsnRequest("HDRS", "id", (("SUCCESS", ""), ("", "rfc822;all@example.org"), ("NEVER", "")))
EXPANDED: Final = Provenance((Expansion("all@example.org", (0, 1)), Expansion("x@example.org", (1,), True)), (2,))
WITH_EXTRAS: Final = (
    replace(FULL, dsn=DsnRequest(recipients=(("", "rfc822;bob@example.net"),))),
    replace(LOGGED_IN, dsn=DsnRequest(envelope_id="id"), provenance=Provenance()),
    replace(JUDGED, dsn=DSN),
    replace(JUDGED, dsn=DSN, provenance=EXPANDED),
    replace(JUDGED, provenance=EXPANDED),
    replace(FULL, summary=HeaderSummary("billing@example.com")),
    replace(LOGGED_IN, summary=HeaderSummary("", "invoice-7", bytes(range(56, 256)))),
    replace(JUDGED, dsn=DSN, provenance=EXPANDED, summary=HeaderSummary("billing@example.com", "", b"Hello")),
    replace(LOGGED_IN, is_posted=True, token="shop"),
)
USUAL: Final = (PLAIN, FULL, LOGGED_IN, JUDGED, replace(LOGGED_IN, recipients=ADDRESSES[:20]), *WITH_EXTRAS)
REPLIES: Final = (
    *("250 2.0.0 Ok: queued as 4F", "250 ok", "", '250 "done" \\o/'),
    *("250 first\n250 second", "250 Grüße", "x" * 700),
)


class Writer:
    """Writes a log, and one machine that applies each entry alone, by the queue: what is in it decides what is next."""

    def __init__(self, path: str, seed: int) -> None:
        self.random = random.Random(seed)
        self.blocks: list[bytes] = []
        self.member = Node(path, A, compiled=False)
        self.sessions: dict[NodeId, int] = {}
        self.seqs: dict[NodeId, int] = defaultdict(int)
        self.under_way: list[MessageId] = []
        self.stamp = START_MS
        self.key_count = 0
        """Unless 0, most mail has one of so many keys."""
        self.put(encode_found([Member(node, 7 + place, "10.0.0.1", 5000 + place) for place, node in enumerate(NODES)]))
        for node in NODES:
            self.open(node)

    def put(self, payload: bytes, kind: int = fastlog.ENTRY_NORMAL) -> int:
        self.stamp += self.random.choice((0, 1, 7, 1000, -300))  # a new leader's clock may be behind
        index = len(self.blocks) + 1
        block = fastlog.encode_entries(3, index, self.stamp, kind, [payload])
        self.blocks.append(block)
        self.member.apply([block])
        return index

    def open(self, node: NodeId) -> None:
        nonce = (mark(Level(LEVEL, LEVEL)) + self.random.randbytes(16))[: entry_format.NONCE_BYTES]
        self.sessions[node] = self.put(entry_format.encode_open(nonce, node))
        self.seqs[node] = 0

    def say(self, node: NodeId, command: bytes) -> int:
        self.seqs[node] += 1
        seq = self.seqs[node]
        return self.put(entry_format.encode_command(self.sessions[node], seq, max(0, seq - 3), command))

    def accept(self, node: NodeId, mail: Envelope | None = None) -> None:
        mail = mail or self.random.choice(USUAL)
        if self.key_count and self.random.random() < 0.7:
            mail = replace(mail, fingerprint=self.random.randrange(self.key_count).to_bytes(16))
        body = self.random.randbytes(self.random.choice((0, 1, 300)))
        self.under_way.append(id_of_entry(self.say(node, commands.encode_accept(mail, [body]))))

    def deliver(self, count: int, replies: Sequence[str] = REPLIES) -> None:
        """Report the first attempt at some messages that were accepted last, each by its owner, some in parts."""
        by_owner: dict[NodeId, list[Outcome]] = defaultdict(list)
        chosen, self.under_way = self.under_way[:count], self.under_way[count:]
        for message in chosen:
            info = self.member.machine.reader.get(number_of(message))
            if info is None or not (fresh := [each.ordinal for each in info.recipients if not each.attempts]):
                continue
            reply = self.random.choice(replies)
            some = self.random.sample(fresh, self.random.choice((1, len(fresh))))
            results = tuple(Attempt(each, 1, DELIVERED, 0, "2.0.0", reply, "mx[::1]", "plain") for each in some)
            by_owner[info.owner].append(Outcome(message, info.epoch, results))
            self.under_way += [message] * (len(some) < len(fresh))
        for node, outcomes in by_owner.items():
            repeated = outcomes[: self.random.random() < 0.1]
            self.say(node, outcomes_command(*outcomes, *repeated, names_servers=self.random.random() < 0.5))

    def unusual(self) -> None:
        """Do something that the ledger leaves to the queue, or that it must take into account."""
        chance, node = self.random, self.random.choice(NODES)
        queued = self.member.machine.reader.page(0, 1000)
        chosen = chance.choice(queued) if queued else None
        match chance.randrange(16):
            case 0 | 1 | 2:
                self.accept(node, chance.choice(UNUSUAL))
            case 3 | 4 | 5 if chosen:
                states = [chance.choice(list(RecipientState)[1:-1]) for _ in chosen.open_recipients]
                attempts = [
                    Attempt(each.ordinal, each.attempts + 1, state, 1000, "4.0.0", chance.choice(REPLIES))
                    for each, state in zip(chosen.open_recipients, states, strict=True)
                ]
                bounce = b"returned" if chance.random() < 0.5 else b""
                reporter = node if chance.random() < 0.2 else chosen.owner
                epoch = chosen.epoch - (chance.random() < 0.2)
                self.say(reporter, outcomes_command(Outcome(chosen.id, epoch, tuple(attempts), bounce)))
            case 6 if chosen and len(chosen.recipients) > 1:
                ordinals = [chance.choice(chosen.recipients).ordinal]
                self.say(node, commands.encode_delete_recipients([(number_of(chosen.id), ordinals)]))
            case 6 if chosen:
                op = chance.choice(commands.OPERATOR_OPS)
                self.say(node, commands.encode_operator(op, [number_of(chosen.id)]))
            case 7:
                op = chance.choice(commands.OPERATOR_OPS)
                self.say(node, commands.encode_operator(op, None, 0, len(self.blocks) << 12, 3))
            case 8:
                self.put(entry_format.encode_down(self.sessions[node], [other for other in NODES if other != node]))
                if chance.random() < 0.5:
                    self.say(node, commands.encode_accept(PLAIN, [b"too late"]))
                self.open(node)
            case 9:
                self.open(node)
            case 10:
                self.put(chance.choice((b"", entry_format.encode_cancel(self.sessions[node], self.seqs[node] + 1))))
            case 11:
                self.seqs[node] -= 1  # a number is said twice, or again
                self.accept(node)
            case 12:
                self.say(node, commands.encode_record(1, f"user{chance.randrange(5)}", b"value"))
                self.say(node, commands.encode_record(Space.DISABLED, LOGGED_IN.auth, chance.choice((b"\x01", b""))))
            case 13:
                self.say(node, commands.encode_key(commands.KEY_PUT, f"key{chance.randrange(5)}", None, b"value"))
            case 14:
                self.say(node, commands.encode_chunk(5, 0, [b"first"]))
                self.say(node, commands.encode_accept(PLAIN, [b"rest"], upload=5, chunk_count=1, chunk_bytes=5))
            case _:
                self.put(bytes((entry_format.RAISE,)))

    def write(self, steps: int) -> None:
        for _ in range(steps):
            for _ in range(self.random.randrange(6)):
                self.accept(self.random.choice(NODES))
            if self.random.random() < 0.5:
                self.unusual()
            if self.random.random() < 0.6:
                self.deliver(self.random.randrange(16), self.random.choice((REPLIES, REPLIES[:4])))


class Node:
    """A machine behind an applier, as on a node; `compiled`: with a ledger."""

    def __init__(self, path: str, name: NodeId, *, compiled: bool) -> None:
        self.path, self.name, self.compiled = path, name, compiled
        self.results: list[ApplyResult] = []
        self.changes: list[Changes] = []
        self.journals: list[JournalBatch] = []
        self.index = 0
        self.start()

    def start(self, summon: Callable[[], object] = lambda: None) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(spool_machine, "COMPILED", self.compiled)
            self.machine = SpoolMachine(self.path, self.name, background=False)
        assert (self.machine.read_run is not None) == self.compiled
        self.machine.on_changes = self.changes.append
        self.machine.on_journal = self.journals.append
        self.applier = Applier(
            self.machine,
            self.name,
            deliver=lambda act: act(),
            on_result=self.results.append,
            on_failure=lambda error: None,
            read_entries=lambda first, last: b"",
        )
        self.applier.open(background=False, summon=summon)

    def restart(self, summon: Callable[[], object] = lambda: None) -> None:
        self.machine.close()
        self.start(summon)

    def apply(self, blocks: Sequence[bytes]) -> None:
        """Apply blocks of one entry each, in one transaction. They come in spans of one to four entries."""
        first, self.index = self.index + 1, self.index + len(blocks)
        spans = [memoryview(b"".join(some)) for some in batched(blocks, 1 + first % 4, strict=False)]
        self.applier.submit(Batch(first, self.index, sum(map(len, blocks)), spans))
        assert self.applier.work()


def facts(result: ApplyResult) -> tuple[object, ...]:
    return (result.first, result.last, result.stamp, result.mine, result.cancelled, result.open_sessions, result.digest)


@long_forms.seeds(range(12), short=4)
def test_both_implementations_apply_a_log_alike(tmp_path: Path, seed: int) -> None:
    writer = Writer(str(tmp_path / "alone.db"), seed)
    writer.write(60)
    compare_implementations(tmp_path, writer, seed)


@long_forms.seeds(range(6), short=1)
def test_both_implementations_keep_mail_alike(tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The ledger passes the delivery of a notification on to the queue, in the middle of a command of its own."""
    monkeypatch.setattr(queue, "KEPT_MESSAGES_MAX", 3)
    writer = Writer(str(tmp_path / "alone.db"), seed)
    writer.put(bytes((entry_format.RAISE,)))
    chance, reader = writer.random, writer.member.machine.reader
    for _ in range(60):
        writer.accept(A, chance.choice((PLAIN, JUDGED)))
        for info in [info for info in reader.page(0, 1000) if not info.held and chance.random() < 0.4]:
            first = info.open_recipients[0]
            if first.attempts or chance.random() < 0.6:
                bounce = b"returned" * (chance.random() < 0.9)
                results = (Attempt(first.ordinal, first.attempts + 1, RecipientState.FAILED, 0, "5.0.0", "550 no"),)
                writer.say(A, outcomes_command(Outcome(info.id, info.epoch, results, bounce, is_own=True)))
            else:
                writer.accept(A, PLAIN)
                writer.under_way = [writer.under_way[-1], info.id]
                writer.deliver(2)
        if chance.random() < 0.2 and (queued := reader.page(0, 1000)):
            op = chance.choice((commands.RELEASE, commands.DELETE, commands.EXPIRE_KEPT))
            writer.say(B, commands.encode_operator(op, [number_of(chance.choice(queued).id)]))
    assert writer.member.machine.counts()["kept_dropped"] > 0
    compare_implementations(tmp_path, writer, seed)


@pytest.mark.nodes
@long_forms.seeds(range(8), short=2)
def test_both_implementations_treat_keys_alike(tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keys repeat, expire, and are pushed out and forgotten. The first come before the level that has their table."""
    monkeypatch.setattr(fingerprints, "FINGERPRINTS_MAX", 8)
    monkeypatch.setattr(fingerprints, "REMOVED_AT_ONCE", 2)
    writer = Writer(str(tmp_path / "alone.db"), seed)
    writer.key_count = 20
    writer.write(3)
    writer.put(bytes((entry_format.RAISE,)))
    for disabled in (b"", b"\x01") * 3:
        writer.say(A, commands.encode_record(Space.DISABLED, LOGGED_IN.auth, disabled))
        writer.write(10)
        writer.stamp += fingerprints.REMEMBERED_S * 1000 - 2000
    assert writer.member.machine.counts()["repeats"] > 0
    compare_implementations(tmp_path, writer, seed)


def compare_implementations(tmp_path: Path, writer: Writer, seed: int) -> None:
    for name in (A, B):
        chance = random.Random(seed)
        plain = Node(str(tmp_path / f"plain-{name}.db"), name, compiled=False)
        compiled = Node(str(tmp_path / f"compiled-{name}.db"), name, compiled=True)
        at = 0
        while at < len(writer.blocks):
            size = chance.choice((1, 5, 20, 80, 200))
            for node in (plain, compiled):
                node.apply(writer.blocks[at : at + size])
            at += size
            assert facts(compiled.results[-1]) == facts(plain.results[-1])
            assert compiled.machine.digest_now() == plain.machine.digest_now()
            assert compiled.machine.counts() == plain.machine.counts()
            assert tables(compiled.path) == tables(plain.path)
            compiled.machine.verify()
            assert compiled.changes == plain.changes
            assert compiled.journals == plain.journals
            if chance.random() < 0.2:
                compiled.restart()
                plain.restart()
        assert compiled.machine.digest_now() == writer.member.machine.digest_now()
        assert tables(compiled.path) == tables(writer.member.path)
        for node in (plain, compiled):
            node.machine.close()
    writer.member.machine.close()


def test_the_total_counts_the_messages_that_the_ledger_still_holds(tmp_path: Path) -> None:
    writer = Writer(str(tmp_path / "alone.db"), 0)
    for _ in range(4):
        writer.accept(A, PLAIN)
    writer.put(bytes((entry_format.RAISE,)))
    writer.deliver(2, ["250 ok"])
    node = Node(str(tmp_path / "compiled.db"), A, compiled=True)
    node.apply(writer.blocks)
    assert node.machine._store.has_total
    assert node.machine.digest_now() == writer.member.machine.digest_now()
    assert tables(node.path) == tables(writer.member.path)


def test_mail_that_is_delivered_at_once_is_never_stored_in_the_queue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That is what the ledger is for: if it declined too early, all would be right, and slow."""
    writer = Writer(str(tmp_path / "alone.db"), 0)
    writer.put(bytes((entry_format.RAISE,)))
    writer.key_count = 1 << 64
    for _ in range(50):
        writer.accept(A)
        writer.accept(B)
        while writer.under_way:
            writer.deliver(2, ["250 2.0.0 Ok: queued as 4F", 'said "250"'])
    node = Node(str(tmp_path / "compiled.db"), A, compiled=True)
    monkeypatch.setattr(node.machine._queue, "command", _never)
    node.apply(writer.blocks)
    assert node.machine.digest_now() == writer.member.machine.digest_now()
    assert len(node.machine._queue._messages) == 0
    assert node.machine.counts()["ended"] == 100


def test_a_delivery_of_an_older_message_leaves_the_others_in_the_ledger(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer = Writer(str(tmp_path / "alone.db"), 0)
    for _ in range(4):
        writer.accept(A, FULL)
    writer.under_way = [writer.under_way[place] for place in (2, 0, 3, 1)]
    writer.deliver(4, ["250 ok"])
    node = Node(str(tmp_path / "compiled.db"), A, compiled=True)
    node.apply(writer.blocks[:-3])
    node.restart()
    monkeypatch.setattr(node.machine._queue, "command", _never)
    node.apply(writer.blocks[-3:])
    assert node.machine.counts()["ended"] == 4
    assert tables(node.path) == tables(writer.member.path)


def test_a_late_delivery_in_the_batch_of_its_acceptance_has_its_envelope_copied(tmp_path: Path) -> None:
    writer = Writer(str(tmp_path / "alone.db"), 0)
    writer.accept(A, FULL)
    writer.stamp += 2 * LATE_MS
    writer.deliver(1, ["250 ok"])
    node = Node(str(tmp_path / "compiled.db"), A, compiled=True)
    node.apply(writer.blocks[:-2])
    node.apply(writer.blocks[-2:])
    assert FULL.sender.encode() in node.journals[-1].records[-1].copies


def _never(item: object) -> None:
    raise AssertionError(f"not usual: {item}")


def test_a_transaction_that_found_no_room_is_done_again(tmp_path: Path) -> None:
    """What the sessions have noted stays noted; nothing else does."""
    writer = Writer(str(tmp_path / "alone.db"), 3)
    writer.write(30)
    node = Node(str(tmp_path / "compiled.db"), A, compiled=True)
    apply, refused = node.machine.apply, []

    def full_at_first(items, notes):  # type: ignore[no-untyped-def]
        if not refused:
            set_meta = node.machine._store.set_meta
            node.machine._store.set_meta = _full  # type: ignore[method-assign]
            try:
                apply(items, notes)
            except NoRoom as error:
                refused.append(error)
                raise
            finally:
                node.machine._store.set_meta = set_meta  # type: ignore[method-assign]
        return apply(items, notes)

    node.machine.apply = full_at_first  # type: ignore[method-assign]
    node.apply(writer.blocks)
    assert len(refused) == 1
    assert node.machine.digest_now() == writer.member.machine.digest_now()
    assert tables(node.path) == tables(writer.member.path)


def _full(*_: object) -> None:
    raise apsw.FullError("on purpose")


def test_a_run_and_its_source_can_be_garbage_collected_together(tmp_path: Path) -> None:
    """A failed transaction's traceback holds views, runs and itself."""
    node = Node(str(tmp_path / "compiled.db"), A, compiled=True)
    writer = Writer(str(tmp_path / "alone.db"), 1)
    node.apply(writer.blocks)
    read = node.machine.read_run
    assert read is not None
    for number in range(200):
        command = entry_format.encode_command(writer.sessions[A], 1 + number, 0, commands.encode_accept(PLAIN, [b"x"]))
        block = memoryview(fastlog.encode_entries(3, 10 + number, START_MS, fastlog.ENTRY_NORMAL, [command]))
        found = read(deque([block]), node.applier._sessions)
        assert found is not None
        circle: list[object] = [block, found]
        circle.append(circle)
    del block, found, circle
    gc.collect()  # what cannot be let go of is an error of pytest's


def test_operators_commands_are_applied_at_once_and_mail_is_not(tmp_path: Path) -> None:
    """The node that delivers a message must hear that it is held, though nobody there waits for the answer."""
    node = Node(str(tmp_path / "compiled.db"), A, compiled=True)
    calls: list[int] = []
    node.restart(lambda: calls.append(node.index))
    outcome = Outcome(id_of_entry(1), 1, (Attempt(0, 1, DELIVERED),))
    patient = [
        commands.encode_accept(PLAIN, [b"x" * 9000]),
        commands.encode_chunk(1, 0, [b"part"]),
        commands.encode_forget_upload(1),
        outcomes_command(outcome),
    ]
    urgent = [commands.encode_operator(op, [1 << 12]) for op in commands.OPERATOR_OPS]
    urgent += [commands.encode_record(1, "user", b"x"), commands.encode_key(commands.KEY_DELETE, "key", None, b"")]
    for command in (*patient, *urgent, *patient):
        node.index += 1
        payload = entry_format.encode_command(9, node.index, 0, command)
        block = fastlog.encode_entries(3, node.index, START_MS, fastlog.ENTRY_NORMAL, [payload])
        node.applier.submit(Batch(node.index, node.index, len(block), [memoryview(block)]), urgent=False)
    assert calls == list(range(5, 11))
    node.applier.hurry_old(50.0)
    node.applier.hurry_old(50.0 + 0.9 * LAZY_S)
    assert len(calls) == 6
    node.applier.hurry_old(50.0 + 1.1 * LAZY_S)
    assert len(calls) == 7
    assert node.applier.work()
    assert node.results[-1].last == 14, "in one transaction"


@pytest.mark.parametrize(
    "counts", [[1], [2, 2, 0], [2] * 5, [2100, 2100]], ids=["calm", "load ends", "load lasts", "too many"]
)
def test_under_load_mail_waits_longer_for_its_transaction_but_within_bounds(tmp_path, counts):
    """`counts`: the entries of each period of `LAZY_S`; the last period ends the wait."""
    node = Node(str(tmp_path / "compiled.db"), A, compiled=True)
    calls = []
    node.restart(lambda: calls.append(node.index))
    payload = entry_format.encode_command(9, 1, 0, commands.encode_accept(PLAIN, [b"x"]))
    for period, count in enumerate([1, *counts]):
        assert not calls
        for _ in range(count):
            node.index += 1
            block = fastlog.encode_entries(3, node.index, START_MS, fastlog.ENTRY_NORMAL, [payload])
            node.applier.submit(Batch(node.index, node.index, len(block), [block]), urgent=False)
        node.applier.hurry_old(50.0 + period * 1.1 * LAZY_S)
    assert calls == [node.index]


@pytest.mark.parametrize("seed", range(4))
def test_both_implementations_treat_damaged_headers_alike(tmp_path: Path, seed: int) -> None:
    """No release writes them; a node that made something else of one would be found out, and stop."""
    chance = random.Random(seed)
    payloads = [
        encode_found([Member(A, 7, "10.0.0.1", 5000)]),
        entry_format.encode_open(mark(Level(LEVEL, LEVEL)).ljust(entry_format.NONCE_BYTES), A),
        bytes((entry_format.RAISE,)),
    ]
    for number in range(1, 1500):
        index = len(payloads) + 1
        if chance.random() < 0.5:
            mail = chance.choice((PLAIN, FULL, FULL, JUDGED, *UNUSUAL[:3], *WITH_EXTRAS))
            fingerprint = chance.randbytes(chance.choice((0, 0, 0, 0, 1, 16, 16, 17)))
            command = bytearray(commands.encode_accept(replace(mail, fingerprint=fingerprint), [b"body"]))
        else:
            reported = [
                Outcome(id_of_entry(at), at, (Attempt(0, 1, DELIVERED, 0, "2.0.0", chance.choice(REPLIES[:6])),))
                for at in range(max(2, index - chance.randrange(1, 9)), index)
            ]
            command = bytearray(outcomes_command(*reported, names_servers=chance.random() < 0.5))
        for _ in range(chance.choice((0, 0, 1, 1, 2))):
            at = chance.randrange(2, len(command))  # not the version: there a newer release would be seen
            command[at] = chance.choice((command[at] ^ 1 << chance.randrange(8), 0, 0x91, 0xC0, 0xCB, 0xDC, 0xFF))
        payloads.append(entry_format.encode_command(2, number, 0, bytes(command)))
    blocks = [
        fastlog.encode_entries(1, index, START_MS, fastlog.ENTRY_NORMAL, [payload])
        for index, payload in enumerate(payloads, 1)
    ]
    plain = Node(str(tmp_path / "plain.db"), A, compiled=False)
    compiled = Node(str(tmp_path / "compiled.db"), A, compiled=True)
    for at in range(0, len(blocks), 100):
        for node in (plain, compiled):
            node.apply(blocks[at : at + 100])
        assert facts(compiled.results[-1]) == facts(plain.results[-1])
        assert compiled.machine.digest_now() == plain.machine.digest_now()
    assert tables(compiled.path) == tables(plain.path)
    assert plain.machine.counts()["fingerprints"] > 0
