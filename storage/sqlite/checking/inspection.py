"""The full offline check of a node's database: the startup checks, every row's checksums, and SQLite's integrity check.

Each part is checked separately, so an unreadable part does not hide corruption in another.
Flipped bits in unused space are harmless, and are not reported.
"""

import asyncio
import errno
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from kvstore.process.redaction import key_for_error
from kvstore.storage.engine import CorruptRow, DataDirectoryUnusable, StorageError
from kvstore.storage.fences import fences_digest, packed_fences_digest
from kvstore.storage.record import ReplicaState
from kvstore.storage.sqlite import indexes, schema
from kvstore.storage.sqlite.checking.files import (
    check_files,
    check_reserve,
    lock_against_nodes,
    open_read_only,
)
from kvstore.storage.sqlite.checking.findings import CorruptionFinding, StoragePart
from kvstore.storage.sqlite.checking.unmigrated import UNSHARDED_INDEXES, query_adapter
from kvstore.storage.sqlite.commit_count import CommitCount, describe_lost_commits, read_commit_count
from kvstore.storage.sqlite.data_directory import (
    COMMIT_COUNT_NAME,
    DATABASE_NAME,
    LOCK_NAME,
    LOG_INDEX_NAME,
    LOG_NAME,
    RESERVE_NAME,
    DataDirectory,
    read_file,
)
from kvstore.storage.sqlite.integrity import (
    ChecksumMismatch,
    directory_checksum,
    matches_checksum,
    metadata_checksum,
)
from kvstore.storage.sqlite.journals.leaf_sums import LeafSums
from kvstore.storage.sqlite.journals.replay import read_slots, replay
from kvstore.storage.sqlite.open_files import OpenFiles
from kvstore.storage.sqlite.pragmas import read_pragma
from kvstore.storage.sqlite.rows import SqlRow
from kvstore.storage.sqlite.scrub import NEEDS_NEW_DATABASE, scrub_step
from kvstore.storage.sqlite.writing.stale_log import reject_stale_log

FINDINGS_MAX = 1_000
"""The check stops after finding this many cases of corruption.

More would not change the advice to the operator, and each may cost a full index scan.
"""
INTEGRITY_ERRORS_MAX = 10
"""The most errors to report from SQLite's integrity check, in which one bad page can cause hundreds."""
STEP_ROWS = 256
"""The number of rows that are checked between two progress reports."""
PROGRESS_INSTRUCTIONS = 100_000
"""The number of SQLite instructions between two progress reports, which take a few milliseconds."""
OTHER_VERSIONS = (
    *range(1, schema.SCHEMA_VERSION),
    *range(schema.MEMBERS_CHANGED_VERSION + 1, schema.MEMBERS_CHANGED_VERSION + 6),
)
"""Schema versions that other builds may have written. Any other unknown version counts as corruption."""

OnProgress = Callable[[str, int, int | None], None]
"""A progress callback. It receives the name of the current phase, the items done, and the total if that is known."""


class Inspection:
    """Checks one data directory for corruption. After run(), the attributes hold the results."""

    _connection: sqlite3.Connection

    def __init__(self, directory: Path, on_progress: OnProgress) -> None:
        self._directory = directory
        self._on_progress = on_progress
        self._journalled: dict[bytes, ReplicaState] = {}
        self._journalled_leaves: dict[int, bytes] = {}
        self.findings: list[CorruptionFinding] = []
        self.metadata: dict[str, bytes] = {}
        """The node's metadata entries that passed their checksums."""
        self.leaves: dict[int, int] = {}
        self.rows = 0
        """The number of rows that were checked, including recent writes that are so far stored only in the journal."""

    @contextmanager
    def run(self) -> Iterator[None]:
        """Run all checks, and keep the database open and locked for the body of the `with` statement.

        Raises DataDirectoryLocked, DataDirectoryUnusable, DiskReadFailed or OSError if the directory cannot be checked.
        """
        with lock_against_nodes(self._directory), ExitStack() as stack:
            files = stack.enter_context(
                closing(OpenFiles(self._directory / name for name in (DATABASE_NAME, LOG_NAME)))
            )
            if (self._directory / LOG_INDEX_NAME).exists():  # The comparison would create a missing index.
                with suppress(sqlite3.Error, OSError):  # The checks below report what cannot be read.
                    reject_stale_log(DataDirectory(self._directory))
            with self._report_unreadable(StoragePart.FILE, "a file"):
                self.findings.extend(check_files(self._directory))
            with self._report_unreadable(StoragePart.RESERVE, RESERVE_NAME):
                self.findings.extend(check_reserve(self._directory))
            with self._report_unreadable(StoragePart.HEADER, DATABASE_NAME):
                if read_file(self._directory / DATABASE_NAME, 1):
                    self._connection = stack.enter_context(open_read_only(self._directory))
                    self._check_database()
            if self.findings:
                files.verify_readable()
            del self.findings[FINDINGS_MAX:]
            yield

    def versions(self) -> Iterator[tuple[bytes, int, int]]:
        """Yield the key, ballot and fencing token digest of each record. Requires run() and an intact database."""
        for key, ballot, fences in self._connection.execute("SELECT key, ballot, fences FROM records WHERE ballot > 0"):
            if key not in self._journalled:
                yield key, ballot, packed_fences_digest(fences) if fences else 0
        for key, state in self._journalled.items():
            if state.record is not None:
                yield key, state.ballot, fences_digest(state.record.fences)

    def _check_database(self) -> None:
        for part, description, check in (
            (StoragePart.HEADER, "the list of tables", self._check_header),
            (StoragePart.METADATA, "the node's metadata", self._check_metadata),
            (StoragePart.JOURNAL, "the journal of recent writes", self._check_journal),
            (StoragePart.LOG, COMMIT_COUNT_NAME, self._check_commit_count),
            (StoragePart.PAGES, "the hash trees", self._check_leaf_sums),
            (StoragePart.PAGES, "the rows", lambda: asyncio.run(self._check_rows())),
            (StoragePart.PAGES, "some pages", self._check_pages),
        ):
            with self._report_unreadable(part, description):
                check()

    @contextmanager
    def _report_unreadable(self, part: StoragePart, description: str) -> Iterator[None]:
        """Turn a read error in the enclosed block into a corruption finding.

        Corruption can also cause UnicodeDecodeError, if SQLite quotes invalid bytes, or MemoryError, if a stored size
        is wrong.
        """
        try:
            yield
        except DataDirectoryUnusable:
            raise
        except (sqlite3.Error, StorageError, UnicodeDecodeError, MemoryError, OSError) as error:
            if isinstance(error, OSError) and error.errno != errno.EIO:
                raise
            if getattr(error, "sqlite_errorcode", 0) & 0xFF in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_CANTOPEN):
                raise DataDirectoryUnusable(
                    f"Cannot check {self._directory}: {error}. Make sure that no other program is using it."
                ) from error
            self._add_finding(part, f"{description} cannot be read: {error.__cause__ or error}")

    def _add_finding(self, part: StoragePart, description: str) -> None:
        self.findings.append(CorruptionFinding(part, description))

    def _add_mismatch(self, part: StoragePart, subject: str) -> None:
        self._add_finding(part, f"{subject} does not match its checksum")

    def _check_header(self) -> None:
        database = self._directory / DATABASE_NAME
        version = read_pragma(self._connection, "user_version")
        stored = self._connection.execute("SELECT sql FROM sqlite_master")
        defined = [
            str(sql).replace(f", {schema.EXTRA_FIELDS_COLUMN}", "").replace(f", {indexes.SHARD_COLUMN}", "").split()
            for (sql,) in stored
        ]
        is_unsharded = any(sql.split() in defined for sql in UNSHARDED_INDEXES.values())
        wanted = [*schema.TABLES, *(UNSHARDED_INDEXES if is_unsharded else indexes.INDEXES).values()]
        changed = [sql.split()[2] for sql in wanted if sql.split() not in defined]
        if read_pragma(self._connection, "application_id") != schema.APPLICATION_ID:
            if defined and len(changed) == len(wanted) and not (self._directory / LOCK_NAME).exists():
                raise DataDirectoryUnusable(f"Invalid data directory: {database} is another program's database.")
            self._add_finding(StoragePart.HEADER, "the application id in the database header is wrong")
        elif version in OTHER_VERSIONS:
            raise DataDirectoryUnusable(
                f"Unsupported schema: {database} has schema version {version}. Check it with the release that wrote "
                "it. If this release wrote it, its header is corrupt and the node needs an empty data directory."
            )
        elif not schema.SCHEMA_VERSION <= version <= schema.MEMBERS_CHANGED_VERSION:
            self._add_finding(StoragePart.HEADER, f"the header has schema version {version}, which no release uses")
        if changed:
            self._add_finding(StoragePart.HEADER, f"the schema definition of {', '.join(changed)} is corrupt")

    def _check_metadata(self) -> None:
        for row in self._connection.execute(schema.SELECT_METADATA):
            if matches_checksum(metadata_checksum, row):
                self.metadata[row[0]] = row[1]
            else:
                self._add_mismatch(StoragePart.METADATA, f"the metadata entry {row[0]!r:.64}")
        if not matches_checksum(directory_checksum, self._connection.execute(schema.SELECT_DIRECTORY).fetchone()):
            self._add_mismatch(StoragePart.METADATA, "the data directory's id or commit count")

    def _check_journal(self) -> None:
        try:
            self._journalled, self._journalled_leaves = replay(read_slots(self._connection)[1])
        except ChecksumMismatch, TypeError:
            self._add_mismatch(StoragePart.JOURNAL, "an entry of the journal of recent writes")
        self.rows += len(self._journalled)

    def _check_commit_count(self) -> None:
        if any(finding.part is not StoragePart.RESERVE for finding in self.findings):
            return  # The count in the database is unknown, or its loss has been reported.
        incarnation, commits, _ = self._connection.execute(schema.SELECT_DIRECTORY).fetchone()
        found = CommitCount(incarnation, max([commits, *self._journalled_leaves]))
        if reason := describe_lost_commits(read_commit_count(self._directory / COMMIT_COUNT_NAME), found):
            self._add_finding(StoragePart.LOG, reason)

    def _check_leaf_sums(self) -> None:
        sums = LeafSums()
        sums.read(self._connection, self._journalled_leaves)
        self.leaves = sums.current()
        if sums.are_corrupt:
            self._add_finding(
                StoragePart.SUMS, "the hash trees that are used to compare replicas are corrupt; they hold no user data"
            )

    async def _check_rows(self) -> None:
        adapt = query_adapter(self._connection)

        async def fetch(sql: str, parameters: Sequence[Any]) -> list[SqlRow]:
            return self._connection.execute(adapt(sql), parameters).fetchall()

        total = None
        with self._report_unreadable(StoragePart.PAGES, "the number of rows"):
            total = self.rows + self._connection.execute("SELECT count(*) FROM records").fetchone()[0]
        last: int | None = 0
        while last is not None and len(self.findings) < FINDINGS_MAX:
            page = await scrub_step(fetch, last, STEP_ROWS)
            self.findings += map(_finding_of, page.corrupt)
            self.rows = self.rows + page.checked
            last = page.last
            self._on_progress("rows", self.rows, total and max(total, self.rows))

    def _check_pages(self) -> None:
        self._connection.set_progress_handler(
            lambda: self._on_progress("pages and indexes", 0, None), PROGRESS_INSTRUCTIONS
        )
        # Check as strictly as a running node does. SQLite 3.34 takes RESET for OFF, and keeps the schema that it has
        # read, which _check_header() has verified.
        self._connection.execute("PRAGMA writable_schema = RESET")
        for (errors,) in self._connection.execute(f"PRAGMA integrity_check({INTEGRITY_ERRORS_MAX})"):
            for line in errors.splitlines():
                if line != "ok" and not line.startswith("***"):
                    self._add_finding(StoragePart.INDEX if "index" in line else StoragePart.PAGES, line)
        self._connection.set_progress_handler(None, 0)


def _finding_of(corrupt_row: CorruptRow) -> CorruptionFinding:
    """Convert a corrupt row into a result for `kvstore check`. Its description omits the key and the advice."""
    key = corrupt_row.key if isinstance(corrupt_row.key, bytes) else None
    description = corrupt_row.reason.replace(f" of key {key_for_error(key)}", "").removesuffix(
        f"; {NEEDS_NEW_DATABASE}"
    )
    if corrupt_row.row <= 0:
        return CorruptionFinding(StoragePart.PAGES if corrupt_row.row else StoragePart.HINT, description, key)
    return CorruptionFinding(StoragePart.INDEX if corrupt_row.is_index_fault else StoragePart.ROW, description, key)
