"""Measures every file of a data directory and every table of its database."""

import re
import sqlite3
from collections import Counter
from contextlib import closing, suppress
from pathlib import Path

from kvstore.storage.sqlite.data_directory import DATABASE_NAME

_KIND = re.compile(rb"\0*[a-zA-Z_-]{0,16}")


def measure_disk(directory: Path, node: str) -> dict[str, int]:
    """Rows with a key are grouped by its first word, so that a slow leak is not lost among other rows."""
    sizes: Counter[str] = Counter()
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):
            sizes["log bytes" if path.name.endswith("-wal") else "file bytes"] += path.stat().st_size
            sizes["files"] += 1
    with closing(sqlite3.connect(f"file:{directory / DATABASE_NAME}?mode=ro", uri=True)) as database:
        database.text_factory = bytes
        for (name,) in database.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall():
            table = name.decode()
            for row in database.execute(f"SELECT * FROM {table}").fetchall():
                kind = f"{table} {_KIND.match(row[0])[0].decode()!r}" if isinstance(row[0], bytes) else table
                sizes[f"rows of {kind}"] += 1
                sizes[f"bytes of {kind}"] += sum(len(column) for column in row if isinstance(column, bytes))
    return {f"{node} {name}": size for name, size in sizes.items()}
