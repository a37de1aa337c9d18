"""The file backend replays the result of a retried write even while the file is locked against writing."""

import sqlite3
from contextlib import closing

import pytest

import kvstore


def test_retry_is_replayed_while_another_program_holds_the_write_lock(tmp_path):
    with kvstore.open(tmp_path / "app.db") as db, closing(sqlite3.connect(tmp_path / "app.db")) as other:
        assert db.incr("n", idempotency_key="first") == 1
        other.execute("BEGIN IMMEDIATE")
        assert db.incr("n", idempotency_key="first", timeout=0.05) == 1
        with pytest.raises(kvstore.Overloaded):
            db.incr("n", idempotency_key="second", timeout=0.05)
