"""Helpers that create a node's SQLite database, query it directly, and corrupt its bytes."""

import random
import re
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from kvstore.storage.engine import StorageBatch
from kvstore.storage.sqlite.engine import SqliteEngine

PAGE_BYTES = 4096
TABLE_LEAF = 0x0D
"""The first byte of a SQLite page that holds table rows."""
INDEX_LEAF = 0x0A
"""The first byte of a SQLite page that holds index entries."""


async def open_engine(directory: Path) -> SqliteEngine:
    engine = SqliteEngine(directory)
    await engine.open()
    return engine


async def write_database(directory: Path, *batches: StorageBatch) -> Path:
    """Write the batches to a data directory, close the engine, and return the path of the database file."""
    engine = await open_engine(directory)
    for batch in batches:
        await engine.write(batch)
    await engine.close()
    return directory / "kvstore.db"


def run_sql(database: Path, statement: str, *parameters: object) -> list[tuple[object, ...]]:
    """Run and commit one SQL statement on a separate connection, and return its rows."""
    with closing(sqlite3.connect(database)) as connection, connection:
        return connection.execute(statement, parameters).fetchall()


def integrity_check(database: Path) -> str:
    """Return the result of SQLite's integrity check, which is "ok" for an intact database."""
    return " ".join(str(row[0]) for row in run_sql(database, "PRAGMA integrity_check"))


def edit_file(path: Path, edit: Callable[[bytearray], None]) -> None:
    """Change the bytes of a file in place, so that an engine that has the file open sees the change."""
    with path.open("r+b") as file:
        content = bytearray(file.read())
        edit(content)
        file.seek(0)
        file.write(content)


def offsets_of(content: bytes | bytearray, marker: bytes, page_type: int) -> list[int]:
    """Return the offsets of the marker in pages of the given type. The free space of a page may hold stale copies."""
    offsets = [match.start() for match in re.finditer(re.escape(marker), content)]
    offsets = [offset for offset in offsets if content[offset // PAGE_BYTES * PAGE_BYTES] == page_type]
    assert offsets
    return offsets


def flip_bit(path: Path, marker: bytes, occurrence: int = 0) -> None:
    """Flip one bit in the middle of one occurrence of the marker in a file."""
    content = bytearray(path.read_bytes())
    offsets = [match.start() for match in re.finditer(re.escape(marker), content)]
    content[offsets[occurrence] + len(marker) // 2] ^= 0x04
    path.write_bytes(content)


def flip_bit_in_pages(path: Path, marker: bytes, page_type: int, at: int = -1) -> None:
    """Flip the lowest bit of byte `at` of the marker, wherever the marker occurs in a page of the given type."""

    def edit(content: bytearray) -> None:
        for offset in offsets_of(content, marker, page_type):
            content[range(offset, offset + len(marker))[at]] ^= 1

    edit_file(path, edit)


def overwrite_page(path: Path, marker: bytes, page_type: int) -> None:
    """Write random bytes over the start of the one page of the given type that contains the marker."""

    def edit(content: bytearray) -> None:
        (page,) = {offset // PAGE_BYTES * PAGE_BYTES for offset in offsets_of(content, marker, page_type)}
        content[page : page + 200] = random.Random(1).randbytes(200)

    edit_file(path, edit)
