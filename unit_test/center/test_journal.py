"""Changes that are appended to a center's record, and what a crash leaves of them."""

import os
import shutil
import zlib
from dataclasses import replace

import pytest
from fuzz.records import sample_records

from center import store as store_module
from center.core.record import MapRecord
from center.record_format import CHANGE_BYTES_MAX, decode, encode_journal
from center.store import Loaded, Store
from libevrpc.errors import ProtocolError

RECORDS = sample_records()
FIRST, LAST = RECORDS[0], RECORDS[-1]


@pytest.fixture
def path(tmp_path):
    return tmp_path / "data" / "record"


@pytest.fixture
def store(path):
    with Store(path.parent, 1) as store:
        yield store


@pytest.fixture
def copies(store, path):
    """Give the file as it was after each of RECORDS."""
    return [store.write(record) or path.read_bytes() for record in RECORDS]


def watch(monkeypatch, *names):
    """Return the list to which calls of these functions of `os` are added."""

    def watched(name, real):
        return lambda *given: calls.append(name) or real(*given)

    calls = []
    for name in names:
        monkeypatch.setattr(os, name, watched(name, getattr(os, name)))
    return calls


def fail(fd):
    raise OSError(5, "Input/output error")


@pytest.mark.parametrize("records", [RECORDS[1:], [LAST]], ids=["each", "together"])
def test_a_change_is_one_write_and_one_sync(store, path, monkeypatch, records):
    store.write(FIRST)
    calls = watch(monkeypatch, "open", "write", "fsync", "fdatasync", "close")
    for record in records:
        store.write(record)
        assert decode(path.read_bytes()) == (1, record)
    assert calls == ["write", "fdatasync"] * len(records)


def test_commit_marks_and_promises_are_small(copies):
    assert len(copies[-1]) - len(copies[-2]) == len(copies[-2]) - len(copies[-3]) == 20


def test_the_checksum_in_the_head_stays_right_while_the_file_grows(copies):
    for content in copies:
        assert content[12] == 3
        assert content[13:17] == zlib.crc32(content[12:13] + content[17:]).to_bytes(4, "big")


@pytest.mark.parametrize(
    "change",
    [
        {"cluster_id": "c2"},
        {"list_digest": "other"},
        {"list_generation": 2},
        {"lost_state": True},
        {"map": None},
        {"map": FIRST.map},
        {"map": MapRecord(1, 5, (1, 4), b"whole")},
        {"map": MapRecord(2, 4, (1, 3), b"whole")},
    ],
)
def test_other_changes_are_snapshots(store, path, copies, change):
    store.write(record := replace(LAST, **change))
    assert path.read_bytes() == encode_journal(1, record)


def test_changes_take_limited_room(store, path, monkeypatch):
    monkeypatch.setattr(store_module, "CHANGES_BYTES_MAX", 200)
    sizes = [store.write(LAST) or path.stat().st_size for _ in range(30)]
    assert 100 < max(sizes) - sizes[0] <= 200


def test_few_patches_are_left_to_replay(path, monkeypatch):
    monkeypatch.setattr(store_module, "REPLAYED_MAX", 2)
    with Store(path.parent, 1) as store:
        whole = [
            store.write(each) or path.read_bytes() == encode_journal(1, each) for each in RECORDS
        ]
    assert whole == [True, False, False, False, False, True, False, False]


@pytest.mark.slow
def test_a_torn_last_frame_is_dropped(copies):
    for record, before, after in zip(RECORDS, copies, copies[1:], strict=False):
        for cut in range(len(before), len(after)):
            without_end = after[:cut].ljust(len(after), b"\0")
            without_start = before.ljust(cut, b"\0") + after[cut:]
            for torn in {after[:cut], without_end, without_start} - {after}:
                assert decode(torn) == (1, record)


def test_any_flipped_byte_before_the_last_frame_is_damage(copies):
    for place in range(len(copies[-2])):
        flipped = bytearray(copies[-1])
        flipped[place] ^= 0x10
        with pytest.raises(ProtocolError):
            decode(bytes(flipped))


def test_more_unreadable_bytes_than_one_frame_are_damage(copies):
    with pytest.raises(ProtocolError):
        decode(copies[0] + bytes(CHANGE_BYTES_MAX + 1))


def test_a_start_syncs_what_it_finds_and_appends_to_no_torn_frame(copies, tmp_path, monkeypatch):
    (tmp_path / "record").write_bytes(copies[-1][:-1])
    with Store(tmp_path, 1) as store:
        calls = watch(monkeypatch, "fsync", "fdatasync")
        assert store.load() == Loaded(RECORDS[-2])
        assert calls == ["fdatasync", "fsync"]
        store.write(LAST)
        assert store.load() == Loaded(LAST)


def test_a_snapshot_follows_a_failed_sync(store, path, monkeypatch):
    store.write(FIRST)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", fail)
        with pytest.raises(OSError, match="Input/output"):
            store.write(RECORDS[1])
    store.write(LAST)
    assert path.read_bytes() == encode_journal(1, LAST)


def test_a_stop_leaves_the_record_as_it_is_and_unlocks_the_folder(store, path, copies):
    store.close()
    assert path.read_bytes() == copies[-1]
    with Store(path.parent, 1) as again:
        assert again.load() == Loaded(LAST)


def test_a_deleted_folder_fails_the_write(store, path):
    store.write(FIRST)
    shutil.rmtree(path.parent)
    with pytest.raises(FileNotFoundError) as caught:
        store.write(LAST)
    assert str(path.parent) in caught.value.strerror
    path.parent.mkdir()
    store.write(LAST)
    assert path.exists()


@pytest.mark.parametrize("how", ["deleted", "replaced", "overwritten"])
def test_a_record_that_another_program_changed_is_written_again(store, path, copies, how):
    if how != "overwritten":
        path.unlink()
    if how != "deleted":
        path.write_bytes(copies[0])
    store.write(LAST)
    assert store.load() == Loaded(LAST)
