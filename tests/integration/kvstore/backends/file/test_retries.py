"""The file backend replays the result of a retried write even while the file is locked against writing."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

import kvstore
from kvstore import Put


def test_retry_is_replayed_while_another_program_holds_the_write_lock(tmp_path):
    with kvstore.open(tmp_path / "app.db") as db, closing(sqlite3.connect(tmp_path / "app.db")) as other:
        assert db.incr("n", idempotency_key="first") == 1
        other.execute("BEGIN IMMEDIATE")
        assert db.incr("n", idempotency_key="first", timeout=0.05) == 1
        with pytest.raises(kvstore.Overloaded):
            db.incr("n", idempotency_key="second", timeout=0.05)


async def test_operation_with_several_faults_reports_the_error_that_its_legacy_fingerprint_includes(db):
    too_large = b"x" * (2**20 + 1)
    operations = [
        Put("a", too_large, ttl=0.01),
        Put("b", too_large, content_type="é"),
        Put("c", b"", content_type="é", ttl=0.01),
    ]

    results = await db.batch(operations)

    assert [error.code for error in results] == ["too-large", "too-large", "bad-parameter"]
    assert "Content-Type" in str(results[2])
