"""Goes through all of a database: what a node verifies at its start, one sweep of its scrub, and SQLite's own check.

Each part is looked at by itself, so that one that can't be read hides no other.
"""

from __future__ import annotations

import asyncio
import errno
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from kvstore.storage.engine import FolderUnusable, Rot, StorageError
from kvstore.storage.fences import digest_of, digest_of_packed
from kvstore.storage.record import ReplicaState
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.checking.files import damage_of_files, damage_of_reserve, kept_from_nodes, read, read_only
from kvstore.storage.sqlite.checking.findings import Finding, Part
from kvstore.storage.sqlite.data_directory import DATABASE_NAME, LOCK_NAME, RESERVE_NAME
from kvstore.storage.sqlite.integrity import blob_checksum, fact_checksum, folder_checksum, is_sound
from kvstore.storage.sqlite.journals.journal_slots import RottenEntry
from kvstore.storage.sqlite.journals.leaf_sums import LeafSums
from kvstore.storage.sqlite.journals.reading import read_slots, replay
from kvstore.storage.sqlite.rows import Row, shown
from kvstore.storage.sqlite.scrub import scrub_step
from kvstore.storage.sqlite.writer import has_history_column, pragma

FINDINGS_MAX = 1_000
"""The sweep ends there: more would change no advice, and each may cost a way through a whole index."""
COMPLAINTS_MAX = 10
"""Of SQLite's own check, where one bad page causes hundreds."""
STEP_ROWS = 256
TELL_EVERY = 100_000
"""Instructions of SQLite between two signs of life: some milliseconds."""
OTHER_VERSIONS = (1, *range(schema.MOVED_VERSION + 1, schema.MOVED_VERSION + 6))
"""Of the schema, those that other releases may have written. Any other that is unknown is damage."""

OnProgress = Callable[[str, int, int | None], None]
"""(what is looked at, how many are done, of how many if that is known)"""


class Inspection:
    """Of one folder; its attributes say what run() has found."""

    _connection: sqlite3.Connection

    def __init__(self, folder: Path, on_progress: OnProgress) -> None:
        self._folder = folder
        self._on_progress = on_progress
        self._version = schema.SCHEMA_VERSION
        self._journalled: dict[bytes, ReplicaState] = {}
        self._journalled_leaves: dict[int, bytes] = {}
        self.findings: list[Finding] = []
        self.facts: dict[str, bytes] = {}
        """Those that are sound."""
        self.leaves: dict[int, int] = {}
        self.rows = 0
        """Looked at, in tables and in the journal."""

    @contextmanager
    def run(self) -> Iterator[None]:
        """Looks at everything, and keeps the folder open for the body.

        Raises FolderLocked, FolderUnusable or OSError where it can't be judged.
        """
        with kept_from_nodes(self._folder), ExitStack() as stack:
            with self._reading(Part.FILE, "a file"):
                self.findings.extend(damage_of_files(self._folder))
            with self._reading(Part.RESERVE, RESERVE_NAME):
                self.findings.extend(damage_of_reserve(self._folder))
            with self._reading(Part.HEADER, DATABASE_NAME):
                if read(self._folder / DATABASE_NAME, 1):
                    self._connection = stack.enter_context(read_only(self._folder))
                    self._look_inside()
            del self.findings[FINDINGS_MAX:]
            yield

    def versions(self) -> Iterator[tuple[bytes, int, int]]:
        """Key, ballot and digest of the fences of each record. Only within run(), and of a database that is sound."""
        for key, ballot, fences in self._connection.execute("SELECT key, ballot, fences FROM records WHERE ballot > 0"):
            if key not in self._journalled:
                yield key, ballot, digest_of_packed(fences) if fences else 0
        for key, state in self._journalled.items():
            if state.record is not None:
                yield key, state.ballot, digest_of(state.record.fences)

    def _look_inside(self) -> None:
        for part, what, look in (
            (Part.HEADER, "the list of tables", self._look_at_header),
            (Part.FACTS, "what the node knows of itself", self._look_at_facts),
            (Part.JOURNAL, "the journal of recent writes", self._look_at_journal),
            (Part.PAGES, "the sums of the rows", self._look_at_sums),
            (Part.PAGES, "the rows", lambda: asyncio.run(self._sweep())),
            (Part.PAGES, "some pages", self._look_at_pages),
        ):
            with self._reading(part, what):
                look()

    @contextmanager
    def _reading(self, part: Part, what: str) -> Iterator[None]:
        """What can't be read is a finding. SQLite may quote rotten bytes, or run out of memory on a rotten size."""
        try:
            yield
        except FolderUnusable:
            raise
        except (sqlite3.Error, StorageError, UnicodeDecodeError, MemoryError, OSError) as error:
            if isinstance(error, OSError) and error.errno != errno.EIO:
                raise
            if getattr(error, "sqlite_errorcode", 0) & 0xFF in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_CANTOPEN):
                raise FolderUnusable(f"{self._folder} can't be checked ({error}): does a program use it?") from error
            self._found(part, f"{what} can't be read: {error.__cause__ or error}")

    def _found(self, part: Part, what: str) -> None:
        self.findings.append(Finding(part, what))

    def _look_at_header(self) -> None:
        database = self._folder / DATABASE_NAME
        version = pragma(self._connection, "user_version")
        stored = self._connection.execute("SELECT sql FROM sqlite_master")
        defined = [str(sql).replace(f", {schema.HISTORY_COLUMN}", "").split() for (sql,) in stored]
        wanted = [sql for sql in schema.TABLES if sql != schema.STATE_JOURNAL or version >= schema.SCHEMA_VERSION]
        changed = [sql.split()[2] for sql in wanted if sql.split() not in defined]
        if pragma(self._connection, "application_id") != schema.APPLICATION_ID:
            if defined and len(changed) == len(wanted) and not (self._folder / LOCK_NAME).exists():
                raise FolderUnusable(f"{database} is another program's database, not a node's")
            self._found(Part.HEADER, "the mark of a node's database is gone")
        elif version in OTHER_VERSIONS:
            raise FolderUnusable(
                f"{database} has schema version {version}: check it with the release that wrote it. If that is this "
                "one, its header is damaged, and the node needs an empty folder"
            )
        elif schema.OLDEST_VERSION <= version <= schema.MOVED_VERSION:
            self._version = version
        else:
            self._found(Part.HEADER, f"it says schema version {version}, which no release has")
        if changed:
            self._found(Part.HEADER, f"the definition of {', '.join(changed)} has changed on disk")

    def _look_at_facts(self) -> None:
        for fact in self._connection.execute(schema.SELECT_FACTS):
            if is_sound(fact_checksum, fact):
                self.facts[fact[0]] = fact[1]
            else:
                self._found(Part.FACTS, f"the fact {fact[0]!r:.64} does not match its checksum")
        if not is_sound(folder_checksum, self._connection.execute(schema.SELECT_FOLDER).fetchone()):
            self._found(Part.FACTS, "the folder's id or its count of commits does not match its checksum")

    def _look_at_journal(self) -> None:
        try:
            self._journalled, self._journalled_leaves = replay(self._entries())
        except (RottenEntry, TypeError):
            self._found(Part.JOURNAL, "an entry of the journal of recent writes does not match its checksum")
        self.rows += len(self._journalled)

    def _entries(self) -> Iterator[tuple[int, bytes]]:
        if self._version >= schema.SCHEMA_VERSION:
            yield from read_slots(self._connection)[1]
        elif self._version > schema.OLDEST_VERSION:
            for row in self._connection.execute(schema.SELECT_VERSION_3_JOURNAL):
                if not is_sound(blob_checksum, row):
                    raise RottenEntry
                yield row[:2]

    def _look_at_sums(self) -> None:
        sums = LeafSums()
        sums.read(self._connection, self._journalled_leaves)
        self.leaves = sums.current()
        if sums.are_lost:
            self._found(Part.SUMS, "the sums by which replicas are compared have changed on disk; they hold no data")

    async def _sweep(self) -> None:
        has_history = has_history_column(self._connection)

        async def fetch(sql: str, parameters: Sequence[Any]) -> list[Row]:
            if not has_history:  # A check never changes the database, so it cannot add the column.
                sql = sql.replace(schema.VALUE_AND_HISTORY, "value")
            return self._connection.execute(sql, parameters).fetchall()

        total = None
        with self._reading(Part.PAGES, "the number of rows"):
            total = self.rows + self._connection.execute("SELECT count(*) FROM records").fetchone()[0]
        last: int | None = 0
        while last is not None and len(self.findings) < FINDINGS_MAX:
            page = await scrub_step(fetch, last, STEP_ROWS)
            self.findings += map(_finding_of, page.rotten)
            self.rows = self.rows + page.checked
            last = page.last
            self._on_progress("rows", self.rows, total and max(total, self.rows))

    def _look_at_pages(self) -> None:
        self._connection.set_progress_handler(lambda: self._on_progress("pages and indexes", 0, None), TELL_EVERY)
        self._connection.execute("PRAGMA writable_schema = RESET")  # as strict as a node is
        for (complaints,) in self._connection.execute(f"PRAGMA integrity_check({COMPLAINTS_MAX})"):
            for line in complaints.splitlines():
                if line != "ok" and not line.startswith("***"):
                    self._found(Part.INDEX if "index" in line else Part.PAGES, line)
        self._connection.set_progress_handler(None, 0)


def _finding_of(rot: Rot) -> Finding:
    """In the scrub's words, without the key, which stands beside them, and without its advice."""
    key = rot.key if isinstance(rot.key, bytes) else None
    what = rot.reason.replace(f" of key {shown(key)}", "").partition("; nothing mends")[0]
    if rot.row <= 0:
        return Finding(Part.PAGES if rot.row else Part.HINT, what, key)
    return Finding(Part.INDEX if what.endswith("an index has changed on disk") else Part.ROW, what, key)
