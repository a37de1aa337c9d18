"""Pinned samples of a vote with a TTL, and of the records with which a file and an engine forget locks."""

import sqlite3
from contextlib import closing

import pytest
from msgspec import json, msgpack

import kvstore
from kvstore.backends.engines import sweeper as engine_sweeper
from kvstore.backends.engines.layout import Retired, StoredLock
from kvstore.backends.file import sweeper as file_sweeper
from kvstore.backends.file.lock_metadata import LockMetadata
from kvstore.cluster.model.locks.vote import Proposal, VoteDecision
from kvstore.storage.shared_file import schema
from kvstore.storage.shared_file.file import SharedFile
from kvstore.storage.shared_file.rows import RegisterRow

SAMPLES = [
    (msgpack, b"\x93\x92\xa1x\xc4\x011\x02\x03", VoteDecision(Proposal("x", b"1"), 2, 3)),
    (msgpack, b"\x94\xa1c\x90\x90\x05", LockMetadata("c", changed_ms=5)),
    (
        msgpack,
        b"\x85\xa8began_ms\x01\xa4lock\xc4\x01l\xa4vote\xc4\x01v\xa5entry\x02\xb0has_expired_rows\xc3",
        file_sweeper.SweepProgress(1, b"l", b"v", 2, True),
    ),
    (json, b'[["x","MQ=="],2,3]', VoteDecision(Proposal("x", b"1"), 2, 3)),
    (json, b"[7,1,[],[7],true]", StoredLock(7, 1, (), (7,), is_indexed=True)),
    (json, b'{"below":1,"horizon_ms":2}', Retired(1, 2)),
    (json, b'{"began_ms":1,"lock":"bA==","fences":"Zg=="}', engine_sweeper.SweepProgress(1, b"l", b"f")),
]


@pytest.mark.parametrize(("codec", "written", "expected"), SAMPLES, ids=[type(each[2]).__name__ for each in SAMPLES])
def test_pinned_sample_is_decoded(codec, written, expected):
    assert codec.decode(written, type=type(expected)) == expected


def test_file_grants_no_token_below_its_pinned_floor(tmp_path):
    with closing(SharedFile(tmp_path / "app.db")) as file:
        file.write(lambda writing: writing.put_register(b"\0retired-below", RegisterRow(b"9000000000000")))
    with kvstore.open(tmp_path / "app.db") as db, db.lock("lock") as lock:
        assert lock.fence == 9_000_000_000_000


def test_index_of_held_locks_fits_the_encoding_of_a_lock(tmp_path):
    with kvstore.open(tmp_path / "app.db") as db:
        db.lock("held", permits=100).acquire()
        with db.lock("free", permits=100):
            db.vote("vote", "x")
    arguments = b"\0", b"\1", 10
    with closing(sqlite3.connect(tmp_path / "app.db")) as file:
        assert [row[0] for row in file.execute(schema.SCAN_HELD_LOCKS, arguments)] == [b"\0lock/held"]
        assert "held_locks" in file.execute(f"EXPLAIN QUERY PLAN {schema.SCAN_HELD_LOCKS}", arguments).fetchone()[-1]
