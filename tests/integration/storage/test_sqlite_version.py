"""Tests that a node and a local file refuse a SQLite that is too old."""

import sqlite3

import pytest

import kvstore
from kvstore.storage.engine import DataDirectoryUnusable
from kvstore.storage.sqlite.engine import SqliteEngine
from kvstore.storage.sqlite.pragmas import SQLITE_MIN
from tests.support.repository import ROOT

REFUSAL = r"SQLite 3\.33\.0, but kvstore needs 3\.34 or newer"


@pytest.fixture
def old_sqlite(monkeypatch):
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 33, 0))
    monkeypatch.setattr(sqlite3, "sqlite_version", "3.33.0")


async def test_node_refuses_an_older_sqlite(old_sqlite, tmp_path):
    with pytest.raises(DataDirectoryUnusable, match=REFUSAL):
        await SqliteEngine(tmp_path).open()


def test_local_file_refuses_an_older_sqlite_and_is_not_created(old_sqlite, tmp_path):
    with pytest.raises(kvstore.KvstoreError, match=REFUSAL), kvstore.open(tmp_path / "app.db") as db:
        db.put("k", "v")
    assert not (tmp_path / "app.db").exists()


def test_install_guide_has_the_oldest_version():
    assert "SQLite {}.{} or newer".format(*SQLITE_MIN) in (ROOT / "docs/getting-started/start.md").read_text()
