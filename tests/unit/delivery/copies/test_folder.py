"""The folder of mailbox copies keeps within its time and its room, and its files read back whole or name the damage."""

import contextlib
import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from smtpraft.delivery.copies.files import (
    BEGINNING,
    CopyDamage,
    MailboxCopy,
    ProgramDelivery,
    StoreDelivery,
    delivery_record,
    file_names,
    read_copies,
    read_files,
    text_record,
)
from smtpraft.delivery.copies.folder import FREE_INODES_MIN, NO_ROOM, CopyDraft, CopyFolder, Coverage, ShortCopy
from smtpraft.delivery.http.request import Posting
from smtpraft.spool.types import message_id

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
KEEP_MS = 72 * HOUR_MS
KIB = 1024


def record(index: int, recipients: Sequence[str] = ("ann@example.org",)) -> bytes:
    return delivery_record(StoreDelivery(message_id(index), "bob@example.net", recipients, index))


def short(index: int, text: bytes = b"hello\r\n", recipients: Sequence[str] = ("ann@example.org",)) -> ShortCopy:
    return ShortCopy(message_id(index), text_record(message_id(index), [text]), record(index, recipients))


def write_long(folder: CopyFolder, index: int, text: bytes, now_ms: int) -> None:
    draft = CopyDraft(message_id(index), len(text))
    try:
        folder.begin_draft(draft)
        folder.extend_draft(draft, text[:100])
        folder.extend_draft(draft, text[100:])
        folder.publish_draft(draft, record(index), now_ms, KEEP_MS)
    finally:
        folder.end_draft(draft)


def contents(path: Path) -> list[tuple[int, bytes] | str]:
    """Return the index and the text of each copy, and the words for each damage."""
    return [
        each.problem if isinstance(each, CopyDamage) else (each.delivery.delivered_ms, b"".join(each.pieces()))
        for each in read_copies(path)
    ]


def indexes(path: Path) -> list[int]:
    return [each.delivery.delivered_ms for each in read_copies(path) if isinstance(each, MailboxCopy)]


class Disk:
    """Stands in for `statvfs`: a disk that holds only the copies, and what a test adds to `other_bytes`."""

    def __init__(self, path: Path, monkeypatch: pytest.MonkeyPatch, size_bytes: int, inodes: int = 0) -> None:
        self.path, self.size_bytes, self.inodes = path, size_bytes, inodes
        self.other_bytes = 0
        monkeypatch.setattr(os, "statvfs", self._look)

    @property
    def copies_bytes(self) -> int:
        return sum(file.stat().st_size for file in self.path.iterdir() if file.suffix != ".json")

    def _look(self, path: Path) -> SimpleNamespace:
        free_bytes = self.size_bytes - self.other_bytes - self.copies_bytes
        free_inodes = self.inodes - len([name for name in os.listdir(path) if not name.endswith(".json")])
        return SimpleNamespace(f_bavail=free_bytes, f_frsize=1, f_files=self.inodes, f_favail=free_inodes)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "copies"


def test_no_folder_is_made_without_a_copy(path: Path) -> None:
    folder = CopyFolder(path, 0)
    assert (folder.load_missing(), folder.upkeep(1).oldest, contents(path)) == (None, None, [])
    assert not path.exists()


def test_short_and_long_copies_read_back_in_order_and_only_the_owner_may_read_them(path: Path) -> None:
    folder, long = CopyFolder(path, 0), os.urandom(600 * KIB)
    folder.append([short(1, b"one"), short(2, b"")], 1000, KEEP_MS)
    write_long(folder, 3, long, 1000)
    folder.append([short(4, b"four")], 900, KEEP_MS)  # the queue's time may step back
    assert contents(path) == [(1, b"one"), (2, b""), (3, long), (4, b"four")]
    assert {each.stat().st_mode & 0o077 for each in (path, *path.iterdir())} == {0}


def test_a_text_is_stored_once_for_all_its_transactions(path: Path) -> None:
    folder, text = CopyFolder(path, 0), bytes(100 * KIB)
    for number in range(20):
        folder.append([short(1, text, [f"u{number}@example.org"]), short(2 + number)], number, KEEP_MS)
    assert contents(path).count((1, text)) == 20
    assert folder.upkeep(20).size_bytes < 2 * len(text)


def test_hostile_addresses_stay_inside_the_files(path: Path) -> None:
    addresses = ['"../../x"@example.org', "/etc/passwd@example.org", '"a\\"\n\0"@example.org', "ü" * 300 + "@x"]
    CopyFolder(path, 0).append([short(1, recipients=addresses)], 1, KEEP_MS)
    assert [each.relative_to(path.parent).parts[0] for each in path.parent.rglob("*")] == ["copies", "copies"]
    assert [each.delivery.recipients for each in read_copies(path)] == [addresses]


@pytest.mark.parametrize("restarts", [False, True])
def test_a_copy_lasts_its_time_and_at_most_ten_minutes_more(path: Path, restarts: bool) -> None:
    folder, keep_ms = CopyFolder(path, 0), 3 * HOUR_MS
    for minute in range(1, 400):
        if restarts and minute % 7 == 0:
            folder = CopyFolder(path, 0)
        if minute < 200:
            folder.append([short(minute)], minute * MINUTE_MS, keep_ms)
        folder.upkeep(minute * MINUTE_MS)
        if minute % 5 == 0:
            written = set(range(1, min(minute + 1, 200)))
            due = {each for each in written if minute - each < 180}
            assert due <= set(indexes(path)) <= {each for each in written if minute - each < 190}
    assert file_names(path) == []
    deleted = folder.upkeep(400 * MINUTE_MS).deleted
    assert (199 * MINUTE_MS <= deleted.before_ms <= 209 * MINUTE_MS, deleted.early_until_ms) == (True, 0)


def test_each_copy_keeps_the_time_that_it_was_made_with(path: Path) -> None:
    folder = CopyFolder(path, 0)
    folder.append([short(1)], 0, KEEP_MS)
    folder.append([short(2)], 1, HOUR_MS)
    folder.append([short(3)], 2, KEEP_MS)
    folder.upkeep(2 * HOUR_MS)
    assert indexes(path) == [1, 3]


def test_the_oldest_copies_make_room_and_the_rest_have_no_gap(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk, folder = Disk(path, monkeypatch, 3000 * KIB), CopyFolder(path, 1000 * KIB)
    for index in range(1, 600):
        if index % 50:
            folder.append([short(index, bytes(10 * KIB))], index, KEEP_MS)
        else:
            write_long(folder, index, bytes(200 * KIB), index)
        assert disk.copies_bytes <= 1001 * KIB
    usage = folder.upkeep(600)
    assert usage.deleted.before_ms == usage.oldest.first_ms
    assert usage.deleted.early_until_ms > KEEP_MS
    assert CopyFolder(path, 1000 * KIB).upkeep(601).deleted == usage.deleted, "a restart forgets no gap"
    assert usage.size_bytes == disk.copies_bytes > 700 * KIB
    assert indexes(path) == list(range(usage.oldest.first_ms, 600))


def test_copies_give_way_to_other_files_and_then_none_is_written(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk, folder = Disk(path, monkeypatch, 3000 * KIB), CopyFolder(path, 1000 * KIB)
    for index in range(1, 90):
        folder.append([short(index, bytes(10 * KIB))], index, KEEP_MS)
    disk.other_bytes = 1000 * KIB
    assert folder.upkeep(100).deleted.before_ms == 0, "an export may take the other half"
    disk.other_bytes = 1500 * KIB
    assert 0 < folder.upkeep(100).size_bytes <= 500 * KIB
    disk.other_bytes = 2000 * KIB
    assert folder.upkeep(101).size_bytes == disk.copies_bytes == 0
    assert folder.upkeep(101).deleted.before_ms > 89
    with pytest.raises(OSError, match=NO_ROOM):
        folder.append([short(100)], 102, KEEP_MS)


def test_above_their_share_new_copies_push_out_few_old_ones_until_the_share_is_reached(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk, folder = Disk(path, monkeypatch, 2000 * KIB), CopyFolder(path, 0)
    for index in range(1, 90):
        folder.append([short(index, bytes(10 * KIB))], index, KEEP_MS)
    disk.other_bytes = 1000 * KIB
    for index in range(90, 110):
        folder.append([short(index)], index, KEEP_MS)
    assert len(indexes(path)) >= 109 - 11, "they have cost one file"
    for index in range(110, 170):
        folder.append([short(index, bytes(10 * KIB))], index, KEEP_MS)
    assert 400 * KIB < disk.copies_bytes <= 501 * KIB


def test_a_coverage_keeps_its_start_and_the_departed_members_until_it_ends(path: Path) -> None:
    CopyFolder(path, 0).begin_coverage(Coverage(5, None, ["mx1", "mx2"]), 5)
    folder = CopyFolder(path, 0)
    folder.upkeep(6)
    for now_ms in (7, 8):
        folder.begin_coverage(Coverage(now_ms, now_ms, ["mx1"]), now_ms)
    assert folder.listing().coverage == Coverage(5, 7, ["mx1"], {"mx2": 7})
    folder.end_coverage()
    assert folder.listing().coverage == Coverage()


def test_files_that_an_operator_deletes_are_a_gap(path: Path) -> None:
    folder = CopyFolder(path, 0)
    for index in (10, 20, 30):
        write_long(folder, index, bytes(KIB), index)
    (path / str(file_names(path)[1])).unlink()
    assert folder.listing().deleted.before_ms == 30


def test_a_reader_gets_only_its_kind_of_copies_and_these_bytes_stay_readable(path: Path) -> None:
    payload = b'{"id":"%b","destination":"https://a","user":"u","posting":["k","s@b",["r@c"],["g@c"]],"delivered_ms":2}'
    posted = ProgramDelivery(message_id(1), "https://a", "u", Posting("k", "s@b", ("r@c",), ("g@c",)), 2)
    assert payload % posted.id.encode() in delivery_record(posted)
    folder = CopyFolder(path, 0)
    folder.append([short(1)], 1, KEEP_MS)
    (first,) = path.iterdir()
    first.write_bytes(first.read_bytes().replace(b"copies 2", b"copies 1", 1))
    folder = CopyFolder(path, 0)
    folder.append([replace(short(1), delivery=delivery_record(posted)), short(3)], 2, KEEP_MS)
    names = file_names(path)
    assert [(path / str(name)).read_bytes()[:18] for name in names] == [b"smtpraft copies %d\n" % n for n in (1, 2)]
    assert contents(path) == [(1, b"hello\r\n"), (3, b"hello\r\n")]
    assert [each.delivery for each in read_files(path, names, ProgramDelivery)] == [posted]


def test_copies_leave_room_for_a_snapshot(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    database = path.with_name("queue.db")
    database.write_bytes(bytes(800 * KIB))
    disk, folder = Disk(path, monkeypatch, 1000 * KIB), CopyFolder(path, 0, database)
    for index in range(1, 90):
        folder.append([short(index, bytes(10 * KIB))], index, KEEP_MS)
    assert 0 < disk.copies_bytes <= 100 * KIB


def test_a_text_that_cannot_fit_pushes_out_no_copy(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Disk(path, monkeypatch, 1000 * KIB)
    folder = CopyFolder(path, 0)
    folder.append([short(1)], 1, KEEP_MS)
    with pytest.raises(OSError, match=NO_ROOM):
        write_long(folder, 2, bytes(600 * KIB), 2)
    assert indexes(path) == [1]


def test_copies_leave_inodes_free(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Disk(path, monkeypatch, 1 << 40, inodes=FREE_INODES_MIN + 20)
    folder = CopyFolder(path, 0)
    for index in range(1, 50):
        write_long(folder, index, bytes(KIB), index)
    folder.upkeep(50)
    assert indexes(path) == list(range(40, 50))


def test_a_draft_is_no_copy_and_does_not_survive_a_crash(path: Path) -> None:
    draft = CopyDraft(message_id(1), 5)
    CopyFolder(path, 0).begin_draft(draft)
    os.close(draft.fd)
    assert contents(path) == []
    CopyFolder(path, 0).upkeep(1)
    assert list(path.iterdir()) == []


def test_an_operator_may_delete_the_folder(path: Path) -> None:
    folder = CopyFolder(path, 0)
    folder.append([short(1)], 1, KEEP_MS)
    shutil.rmtree(path)
    folder.append([short(2)], 2, KEEP_MS)
    assert (indexes(path), folder.upkeep(3).oldest.first_ms) == ([2], 2)
    shutil.rmtree(path)
    assert folder.upkeep(4).oldest is None


def test_a_copy_goes_to_a_new_file_if_an_operator_has_deleted_the_shared_one(path: Path) -> None:
    folder = CopyFolder(path, 0)
    folder.append([short(1)], 1, KEEP_MS)
    (path / str(file_names(path)[0])).unlink()
    folder.append([short(2)], 2, KEEP_MS)
    assert (indexes(path), folder.listing().deleted.before_ms > 1) == ([2], True)


def test_a_batch_with_more_pieces_than_one_system_call_takes_is_written_whole(path: Path) -> None:
    CopyFolder(path, 0).append([short(index) for index in range(1, 1000)], 1, KEEP_MS)
    assert indexes(path) == list(range(1, 1000))


@pytest.mark.parametrize("has_upkeep", [False, True])
def test_a_disk_that_has_filled_up_is_noticed_after_upkeep_or_a_hundredth_of_the_share(
    path: Path, monkeypatch: pytest.MonkeyPatch, has_upkeep: bool
) -> None:
    disk, folder = Disk(path, monkeypatch, 30_000 * KIB), CopyFolder(path, 10_000 * KIB)
    folder.append([short(1)], 1, KEEP_MS)
    disk.other_bytes = 19_990 * KIB
    if has_upkeep:
        folder.upkeep(1)
    for index in range(2, 30):
        with contextlib.suppress(OSError):
            folder.append([short(index, bytes(10 * KIB))], index, KEEP_MS)
    assert disk.copies_bytes <= (1 if has_upkeep else 100) * KIB


def test_a_changed_byte_or_a_cut_is_named_and_gives_no_wrong_copy(path: Path) -> None:
    copies = [short(1, b"one"), short(2, b"two")]
    CopyFolder(path, 0).append(copies, 1, KEEP_MS)
    (name,) = file_names(path)
    whole, sound = (path / str(name)).read_bytes(), contents(path)
    first_end = len(BEGINNING) + len(b"".join(copies[0].text)) + len(copies[0].delivery)
    second_text_end = first_end + len(b"".join(copies[1].text))
    # A file that ends after a whole record looks like one that is still being written.
    ends = {0, len(BEGINNING), first_end - len(copies[0].delivery), first_end, second_text_end}
    for at in range(len(whole)):
        flipped = whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :]
        for damaged in [flipped] if at in ends else [flipped, whole[:at]]:
            (path / str(name)).unlink()  # ext4 syncs a file that is truncated and rewritten
            (path / str(name)).write_bytes(damaged)
            found = contents(path)
            assert any(isinstance(each, str) for each in found), at
            assert all(each in sound for each in found if not isinstance(each, str)), at
            assert at < first_end or found[0] == sound[0]
