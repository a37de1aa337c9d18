"""Pins the file `kvstore.db-commits`, and the stored names that say that commits may be lost."""

import sqlite3
from contextlib import closing

from kvstore.storage.sqlite.commit_count import CommitCount, CommitCountFile, read_commit_count
from tests.integration.storage.database_files import open_engine

COUNT = CommitCount("0123456789abcdef0123456789abcdef", 150)
STORED = b"0123456789abcdef0123456789abcdef" + bytes.fromhex("960000000000000008b9ddec")


def test_commit_count_keeps_its_format(tmp_path):
    with closing(CommitCountFile(tmp_path / "count")) as file:
        file.open(COUNT)
    assert (tmp_path / "count").read_bytes() == STORED
    assert read_commit_count(tmp_path / "count") == COUNT


async def test_doubt_moves_from_its_marker_file_to_the_metadata(tmp_path):
    (tmp_path / "log-in-doubt").write_text("the reason")
    await (await open_engine(tmp_path)).close()
    with closing(sqlite3.connect(tmp_path / "kvstore.db")) as database:
        stored = dict(database.execute("SELECT name, value FROM facts"))
    assert stored == {"log_in_doubt": b"the reason", "has_commit_count": b""}
    assert not (tmp_path / "log-in-doubt").exists()
