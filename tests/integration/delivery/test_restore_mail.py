"""deploy/dovecot/restore-mail with real Dovecot, and archives made from files of copies.

`test_store_drill.py` has real nodes. To time the script with 100,000 copies:

    pytest -m '' -n0 -s tests/integration/delivery/test_restore_mail.py -k 'many_copies and 100000'
"""

import fcntl
import gzip
import itertools
import re
import smtplib
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from smtpraft.delivery.copies import files
from smtpraft.delivery.copies.archive import ArchiveHead, archive_blocks
from smtpraft.smtp.trace import received_line
from smtpraft.spool.types import MessageId
from tests.rig.mail_program import MailProgram
from tests.rig.servers.store_machine import RELEASES, StoreMachine, free_address, store_machine
from tests.rig.waiting import until_blocking

ANN: Final = "ann@example.org"
BOB: Final = "bob@example.org"
SAM: Final = "sam@example.net"
HOUR_S: Final = 3600
YESTERDAY_S: Final = int(time.time()) - 24 * HOUR_S
QUEUE_ID: Final = MessageId("000000001000")

_numbers = itertools.count()


class Delivered(NamedTuple):
    text: bytes
    recipients: tuple[str, ...] = (ANN,)
    at_s: float = YESTERDAY_S
    sender: str = SAM


def trace() -> bytes:
    """Return a new `Received:` field of a node."""
    return received_line(
        helo="mx.example.net",
        client_host="192.0.2.1",
        hostname="mx1.example.org",
        protocol="ESMTP",
        transaction_id=f"5f1c09e2-{next(_numbers)}",
        recipient="",
        date="Thu, 26 Nov 2026 12:00:00 +0000",
    )


def queued(subject: str, fields: bytes = b"", body: bytes = b"Hello\r\n") -> bytes:
    return trace() + fields + f"Subject: {subject}\r\n\r\n".encode() + body


def write_archive(
    store: StoreMachine,
    deliveries: Iterable[Delivered],
    node: str = "mx1",
    members: str = "mx1",
    missed: int = 0,
    crashed_s: int = 0,
) -> Path:
    """Give the store the archive of a node. All its copies have the same queue id, as after restores of the cluster."""
    folder = store.share.parent / f"copies-{next(_numbers)}"
    folder.mkdir()
    with (folder / str(files.CopyFileName(2, 1))).open("wb") as file:
        file.write(files.BEGINNING)
        for each in deliveries:
            file.writelines(files.text_record(QUEUE_ID, [each.text]))
            delivery = files.StoreDelivery(QUEUE_ID, each.sender, each.recipients, int(each.at_s * 1000))
            file.write(files.delivery_record(delivery))
    reach_ms, now_ms = (YESTERDAY_S - 48 * HOUR_S) * 1000, int(time.time() * 1000)
    last_missed_ms = YESTERDAY_S * 1000 if missed else None
    gaps_ms = [crashed_s * 1000] if crashed_s else []
    head = ArchiveHead(node, members.split(), now_ms, True, reach_ms, reach_ms, missed, last_missed_ms, gaps_ms=gaps_ms)
    path = store.share / f"{node}.tar"
    with path.open("wb") as file:
        file.writelines(archive_blocks(head, files.read_copies(folder)))
    return path


def restore(store: StoreMachine, arguments: str = "mx1.tar", status: int = 0) -> str:
    done = store.run(f"dovecot/restore-mail {arguments}")
    assert done.returncode == status, done.stdout + done.stderr + store.log()
    assert "Traceback" not in done.stderr, done.stderr
    return done.stdout + done.stderr


def deliver(store: StoreMachine, text: bytes, recipient: str = ANN, sender: str = SAM) -> None:
    with smtplib.LMTP(store.address, 24) as client:
        client.ehlo()
        assert client.docmd(f"MAIL FROM:<{sender}>")[0] == 250
        assert client.docmd(f"RCPT TO:<{recipient}>")[0] == 250
        assert client.data(text)[0] == 250


def subjects(store: StoreMachine, user: str = ANN) -> list[str]:
    return sorted(re.findall(rb"(?m)^Subject: (.*)", each.text)[0].decode() for each in store.mail(user))


def utc(seconds: float) -> str:
    return time.strftime("'%Y-%m-%d %H:%M:%S UTC'", time.gmtime(seconds))


@pytest.fixture(params=RELEASES)
def stopped(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[StoreMachine]:
    with store_machine(tmp_path, request.param, free_address(), [ANN, BOB]) as made:
        yield made


@pytest.fixture
def store(stopped: StoreMachine) -> StoreMachine:
    stopped.type("systemctl start dovecot")
    return stopped


def test_a_message_comes_back_once_unchanged_with_its_first_time_and_without_bcc(store: StoreMachine) -> None:
    body = b".dot\r\n\xff\xfe 8 bits {5}\r\n" + b"x" * 5000 + b"\r\n" + b"0123456789\r\n" * 200_000
    text = queued("large", b"Bcc: secret@example.com\r\nReturn-Path: <forged@example.com>\r\n", body)
    write_archive(store, [Delivered(text, at_s=YESTERDAY_S + 60)], "mx1", "mx1 mx2")
    write_archive(store, [Delivered(text, (ANN, "Ann+news@Example.org")), Delivered(text, (BOB,))], "mx2", "mx1 mx2")
    assert "All mailboxes: 2 to restore, 0 already there." in restore(store, "--dry-run mx1.tar mx2.tar")
    assert store.mail(ANN) == []
    assert "All mailboxes: 2 restored, 0 already there." in restore(store, "mx1.tar mx2.tar ./mx2.tar")
    expected = f"Return-Path: <{SAM}>\r\n".encode() + re.sub(rb"(Bcc|Return-Path): .*\n", b"", text)
    for user in (ANN, BOB):
        (message,) = store.mail(user)
        assert (message.folder, message.arrived_s) == ("INBOX", YESTERDAY_S)
        assert message.text == expected.replace(b"\r\n", b"\n")
    assert "All mailboxes: 0 restored, 2 already there." in restore(store, "mx1.tar mx2.tar")


def test_nothing_that_a_sender_writes_makes_it_skip_or_repeat_a_message(store: StoreMachine) -> None:
    same_id = b"Message-ID: <1.abc@mx1.example.org>\r\nDate: Thu, 26 Nov 2026 12:00:00 +0000\r\n"
    lost = queued("lost", same_id)
    notification = same_id + b"Subject: notification\r\n\r\n" + lost
    kept_notification = same_id.replace(b"abc", b"def") + b"Subject: kept notification\r\n\r\n"
    forger = queued("forger", lost.partition(b"Subject")[0], body=lost)
    sender = '"a) by mx1.example.org (smtpraft) with ESMTP id 1"@example.net'
    deliver(store, forger, sender=sender)
    deliver(store, kept_notification)
    deliver(store, trace() + lost.replace(b"Subject: lost", b"Subject: forwarded by Sieve"))
    converted = queued("converted", body=b"\xe4\r\n")
    deliver(store, converted.replace(b"\xe4", b"=E4").replace(b"\r\n\t", b"\r\n  "))
    texts = (lost, notification, kept_notification, forger, converted, queued("twin", same_id), queued("twin", same_id))
    write_archive(store, map(Delivered, texts))
    assert f"{ANN}: 4 restored, 3 already there" in restore(store)
    assert "All mailboxes: 0 restored, 7 already there." in restore(store)
    assert subjects(store) == [
        *("converted", "forger", "forwarded by Sieve", "kept notification", "lost", "notification", "twin", "twin")
    ]


def test_all_own_folders_are_searched_and_no_shared_one(stopped: StoreMachine) -> None:
    public = "namespace public {{\n type = public\n prefix = Public.\n separator = .\n {}\n}}"
    stopped.add_settings(
        old=public.format("location = maildir:/srv/mail/boxes/public"),
        new=public.format("mail_path = /srv/mail/boxes/public"),
    )
    stopped.type("systemctl start dovecot")
    folders = ["Junk", 'a "b" \\ {3}', "Entwürfe.alt", "Public.news"]
    texts = [queued(f"number {number}") for number in range(len(folders))]
    for folder, text in zip(folders, texts, strict=True):
        create = "" if folder == "Junk" else f"doveadm mailbox create -u {ANN} '{folder}'; "
        stopped.type(f"{create}doveadm save -u {ANN} -m '{folder}'", text.decode())
    write_archive(stopped, map(Delivered, texts))
    assert f"{ANN}: 1 restored, 3 already there" in restore(stopped)
    assert [b"number 3" in each.text for each in stopped.mail(ANN) if each.folder == "INBOX"] == [True]


@pytest.mark.parametrize("release", RELEASES)
def test_a_new_store_defers_mail_until_it_has_users(release: int, tmp_path: Path) -> None:
    def code(recipient: str) -> int:
        with smtplib.LMTP(store.address, 24) as client:
            client.ehlo()
            client.mail(SAM)
            return client.rcpt(recipient)[0]

    with store_machine(tmp_path, release, free_address()) as store:
        store.type("systemctl start dovecot")
        assert code(ANN) == 451
        store.type(f"dovecot/mail-user set {ANN}", "secret")
        until_blocking(lambda: code(ANN) == 250, store.log)
        assert code(BOB) == 550


def uid_validities(store: StoreMachine) -> set[str]:
    """Return a line for each folder of each user."""
    return set(store.type("doveadm -f flow mailbox status -A uidvalidity '*'").splitlines())


def test_no_folder_of_any_user_gives_a_cached_uid_to_another_message(store: StoreMachine, tmp_path: Path) -> None:
    """RFC 9051 §2.3.1.1. Bob lacks no delivery, and one of his folders is newer than the backup."""

    def file(folder: str, subject: str) -> None:
        store.run(f"doveadm mailbox create -u {BOB} -- '{folder}'")
        store.type(f"doveadm save -u {BOB} -m '{folder}'", queued(subject).decode())

    def shown(user: str, folder: str = "INBOX") -> list[bytes]:
        return sorted(re.findall(rb"Subject: (.*)", b"".join(programs[user].shows(folder))))

    programs = {user: MailProgram(tmp_path / user, store.address, user, "secret") for user in (ANN, BOB)}
    deliver(store, queued("old"))
    file("-Entwürfe *", "old")
    file("Sent", "old")
    backed_up = uid_validities(store)
    store.type("tar -cf mail.tar -C /srv mail")
    deliver(store, queued("lost for good"))
    deliver(store, contract := queued("contract"))
    for folder in ("Sent", "New"):
        file(folder, "lost")
    assert shown(ANN) == [b"contract", b"lost for good", b"old"]
    assert (shown(BOB, "Sent"), shown(BOB, "New")) == ([b"lost", b"old"], [b"lost"])
    seen = uid_validities(store)
    write_archive(store, [Delivered(contract)])

    for subject in ("after the restore", "after a second restore"):
        store.type("systemctl stop dovecot; rm -r /srv/mail; tar -xf mail.tar -C /srv; systemctl start dovecot")
        if "second" in subject:
            restore(store, "--dry-run mx1.tar")
            assert uid_validities(store) >= backed_up
        restore(store)
        renewed = uid_validities(store)
        restore(store)
        assert uid_validities(store) == renewed, "a second run leaves the caches alone"
        for folder in ("Sent", "New"):
            file(folder, subject)
        assert shown(ANN) == [b"contract", b"old"]
        assert (shown(BOB, "Sent"), shown(BOB, "New")) == ([subject.encode(), b"old"], [subject.encode()])
        assert not seen & renewed
        seen |= uid_validities(store)


def test_a_folder_that_dovecot_cannot_open_is_named_and_skipped(store: StoreMachine) -> None:
    texts = [queued("filed"), queued("lost")]
    store.type(f"doveadm save -u {ANN} -m Trash", texts[0].decode())
    store.type("cd /srv/mail/boxes/example.org/ann/Maildir; touch ../main.sieve; ln -s ../main.sieve .dovecot.sieve")
    write_archive(store, map(Delivered, texts))
    said = restore(store, status=1)
    assert 'the folder "dovecot.sieve" is skipped' in said
    assert f"{ANN}: 1 restored, 1 already there" in said
    assert subjects(store) == ["filed", "lost"]


@pytest.mark.parametrize("delimiters", ["+", "-", "+-"])
def test_an_address_leads_to_the_mailbox_to_which_lmtp_delivers(stopped: StoreMachine, delimiters: str) -> None:
    users = [ANN, "ann+shop@example.org", "ann-shop@example.org"]
    stopped.add_users(users[1:])
    stopped.add_settings(old=f"recipient_delimiter = {delimiters}\nauth_username_chars =")
    stopped.type("systemctl start dovecot")
    addresses = [*users, "ANN+Shop@EXAMPLE.org", '"ann"@example.org']
    deliveries = [Delivered(queued(address), (address,)) for address in addresses]
    for each in deliveries:
        deliver(stopped, each.text, each.recipients[0])
    by_lmtp = [subjects(stopped, user) for user in users]
    stopped.type("rm -r /srv/mail/boxes/*")
    write_archive(stopped, deliveries)
    restore(stopped)
    assert [subjects(stopped, user) for user in users] == by_lmtp


def test_hostile_local_parts_stay_text(stopped: StoreMachine) -> None:
    """Users with such names get their mail. Others are named, and no other user gets theirs."""
    users = [f"{local}@example.org" for local in ("-a", "--help", "$(id>pwned)", "a;b|c&d`id`", "jürgen")]
    strangers = ["*", "a?n", "*@*", "../../etc/x", '"../a b"', '"a\\"b"', "\x1b[2J\x07", "a\nb\r", "a\0b", "\u202eevil"]
    strangers = [
        *(f"{local}@example.org" for local in strangers),
        "",
        "-u",
        "o'neil@example.org",
        "a" * 300 + "@example.org",
    ]
    stopped.add_users(users)
    stopped.add_settings(old="auth_username_chars =")
    stopped.type("systemctl start dovecot")
    sender = "a\r\nX-Injected: 1\x1b@example.net"
    write_archive(stopped, [Delivered(queued("hello"), (address,), sender=sender) for address in users + strangers])
    before = {*stopped.share.rglob("*")}
    said = restore(stopped, status=1)
    assert said.replace("\n", "").isprintable()
    assert said.count("Warning: unknown user ") == len(strangers), said
    assert r"unknown user \x1b[2J\x07@example.org: 1 not restored" in said
    for user in users:
        (message,) = stopped.mail(user)
        assert b"\nX-Injected" not in message.text
    assert {*stopped.disk.glob("mail/boxes/*/*")} == {stopped.home(user) for user in (*users, ANN, BOB)}
    assert stopped.mail(ANN) == stopped.mail(BOB) == []
    assert {*stopped.share.rglob("*")} == before


def test_a_full_mailbox_is_named_and_gets_the_rest_once_it_has_room(stopped: StoreMachine) -> None:
    old = "mail_plugins = quota\nplugin {\n quota = maildir\n quota_rule = *:storage=20K\n quota_grace = 0\n}"
    new = 'mail_plugins {\n quota = yes\n}\nquota_storage_size = 20K\nquota_storage_grace = 0\nquota "own" {\n}'
    stopped.add_settings(old=old, new=new)
    stopped.type("systemctl start dovecot")
    texts = [queued("first"), queued("large", body=b"0123456789\r\n" * 20_000), queued("last")]
    write_archive(stopped, [*map(Delivered, texts), Delivered(texts[0], (BOB,))])
    said = restore(stopped, status=1)
    assert f"{ANN} is not finished: Dovecot has refused 1 of its messages: " in said
    assert "quota" in said.lower()
    assert (subjects(stopped), subjects(stopped, BOB)) == (["first", "last"], ["first"])
    stopped.type("sed -i s/20K/20M/ /etc/dovecot/local.conf; systemctl restart dovecot")
    assert f"{ANN}: 1 restored, 2 already there" in restore(stopped)


def test_since_leaves_older_mail_out_and_every_gap_is_named(store: StoreMachine) -> None:
    deliveries = [Delivered(queued("deleted"), at_s=YESTERDAY_S - HOUR_S), Delivered(queued("lost"))]
    write_archive(store, deliveries, crashed_s=YESTERDAY_S - HOUR_S)
    restore(store, f"--since {utc(YESTERDAY_S)} mx1.tar")
    assert subjects(store) == ["lost"]
    write_archive(store, deliveries, members="mx1 mx2", missed=3, crashed_s=YESTERDAY_S - HOUR_S)
    said = restore(store, f"--since {utc(YESTERDAY_S - 72 * HOUR_S)} mx1.tar", status=1)
    for gap in ("no archive of the node mx2", "mx1 reach back only to", "mx1 wrote no copy of 3 of its deliveries"):
        assert gap in said
    assert "mx1 crashed or its disk failed before" in said
    assert subjects(store) == ["deleted", "lost"]
    assert "is not a time such as" in restore(store, "--since yesterday mx1.tar", status=2)
    assert "is in the future" in restore(store, "--since 2999-01-01 mx1.tar", status=2)


def test_the_intact_part_of_a_cut_or_damaged_archive_is_used(store: StoreMachine) -> None:
    path = write_archive(store, [Delivered(queued(subject)) for subject in ("one", "two", "three", "four")])
    whole = path.read_bytes()
    damaged = whole.replace(b"Subject: one", b"Subject: ONE")
    damaged = damaged[: whole.index(b"Subject: three")] + damaged[whole.index(b"Subject: three") :].replace(
        b"ann@", b"bob@"
    )
    path.write_bytes(damaged[: whole.index(b"Subject: four")])
    said = restore(store, status=1)
    for problem in ("0000001.json is damaged", "0000003.json is damaged", "mx1.tar is cut short"):
        assert problem in said
    assert (subjects(store), subjects(store, BOB)) == (["two"], [])
    path.write_bytes(whole)
    assert f"{ANN}: 3 restored, 1 already there" in restore(store)


def test_each_obstacle_is_named(stopped: StoreMachine) -> None:
    path = write_archive(stopped, [Delivered(queued("hello"))])
    assert "is Dovecot running" in restore(stopped, status=1)
    stopped.type("systemctl start dovecot")
    path.with_suffix(".gz").write_bytes(gzip.compress(path.read_bytes()))
    assert "If it is compressed, unpack it" in restore(stopped, "mx1.tar mx1.gz", status=1)
    assert "there is no file mx2.tar" in restore(stopped, "mx1.tar mx2.tar", status=2)
    assert "one pair of quotes" in restore(stopped, "--since 2020-01-04 01:00 mx1.tar", status=2)
    assert "is a pipe" in restore(stopped, "<(cat mx1.tar)", status=1)
    assert "cannot read Dovecot's configuration" in restore(stopped, "-c /nowhere mx1.tar", status=1)
    with path.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        assert "another restore-mail is using" in restore(stopped, status=1)
    stopped.type("mv /usr/lib/dovecot/imap /usr/lib/dovecot/imap.away")
    assert "dovecot-imapd" in restore(stopped, status=1)
    assert stopped.mail(ANN) == []
    stopped.type("mv /usr/lib/dovecot/imap.away /usr/lib/dovecot/imap")
    assert "1 restored" in restore(stopped, "-c /etc/dovecot/dovecot.conf mx1.tar")


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    "count", [pytest.param(5000, marks=pytest.mark.slow), pytest.param(100_000, marks=pytest.mark.soak)]
)
def test_many_copies(count: int, tmp_path: Path) -> None:
    """Messages of 10 KB on three nodes, for 200 users. One user has a fifth of them."""
    users = [f"user{number}@example.org" for number in range(200)]
    with store_machine(tmp_path, 12, free_address(), users) as store:
        store.type("systemctl start dovecot")
        for node in range(3):
            deliveries = (
                Delivered(
                    queued(str(number), body=(b"x" * 78 + b"\r\n") * 125),
                    (users[number // 5 % len(users) if number % 5 else 0],),
                    YESTERDAY_S + number / 10,
                )
                for number in range(node, count, 3)
            )
            write_archive(store, deliveries, f"mx{node + 1}", "mx1 mx2 mx3")
        for run, result in (("first", f"{count} restored, 0 already"), ("second", f"0 restored, {count} already")):
            began = time.monotonic()
            done = store.run("ulimit -d 262144; dovecot/restore-mail mx1.tar mx2.tar mx3.tar", timeout_s=1500)
            print(f"\n{count} copies, {run} run, within 256 MB: {time.monotonic() - began:.1f} s")
            assert done.returncode == 0, done.stderr
            assert f"All mailboxes: {result} there." in done.stdout
        assert sum(1 for _ in store.disk.glob("mail/boxes/*/*/Maildir/[nc][eu][wr]/*")) == count
