"""Finds out at startup whether the database has lost commits, or may have.

The check writes nothing, so a node that refuses to start finds the same loss at its next start. Opening the database
destroys most of the evidence. A finding is therefore saved in a marker file first, and moves to the node's metadata
when the database is open. It stays there until the cluster has dealt with it.
"""

import sqlite3
from collections.abc import Mapping
from contextlib import suppress

from kvstore.storage.engine import DataDirectoryCorrupt, RetryableWriteError
from kvstore.storage.log_finding import LOG_IN_DOUBT_METADATA, LOG_TRUNCATED_METADATA
from kvstore.storage.sqlite.commit_count import (
    COUNT_FILE_METADATA,
    CommitCount,
    describe_lost_commits,
    read_commit_count,
)
from kvstore.storage.sqlite.data_directory import (
    COMMIT_COUNT_NAME,
    LOG_IN_DOUBT_MARKER,
    LOG_INDEX_NAME,
    LOG_TRUNCATED_MARKER,
    DataDirectory,
    read_file,
)
from kvstore.storage.sqlite.errors import rollback_on_error
from kvstore.storage.sqlite.log_inspection import INDEX_HEADER, inspect_log, may_hold_commits
from kvstore.storage.sqlite.schema import PAGE_BYTES
from kvstore.storage.sqlite.writing.statements import metadata_statement

_MARKERS = {LOG_TRUNCATED_METADATA: LOG_TRUNCATED_MARKER, LOG_IN_DOUBT_METADATA: LOG_IN_DOUBT_MARKER}


class LostCommitCheck:
    """Collects the evidence of one start. Its methods raise OSError."""

    def __init__(self, directory: DataDirectory) -> None:
        """Inspect the files, which SQLite must not have opened yet. Raises DataDirectoryCorrupt."""
        self._directory = directory
        self._counted = read_commit_count(directory.commit_count)
        self._findings = {
            name: recorded or "the write-ahead log is corrupt"
            for name, marker in _MARKERS.items()
            if (recorded := directory.read_marker(marker)) is not None
        }
        self._saved = set(self._findings)
        log = read_file(directory.log)
        self._has_log = may_hold_commits(log)
        self._has_frames = len(log) > PAGE_BYTES
        self._is_only_copy = False
        self._require_database()
        if damage := inspect_log(log, read_file(directory.path / LOG_INDEX_NAME, INDEX_HEADER.size)):
            self._findings.setdefault(
                LOG_TRUNCATED_METADATA if damage.is_proof else LOG_IN_DOUBT_METADATA, damage.reason
            )

    def _require_database(self) -> None:
        """Reject a missing database that has held data. SQLite would create an empty one, and delete the log."""
        database = self._directory.database
        has_held_data = self._has_log or (self._counted is not None and self._counted.commits > 0)
        if has_held_data and (not database.exists() or database.stat().st_size < PAGE_BYTES):
            raise DataDirectoryCorrupt(
                f"Missing database: {database} is missing or empty, although the node has stored data in it. Nothing "
                "was changed. Put the file back, or start with an empty data directory and restore a backup."
            )

    @property
    def reason(self) -> str | None:
        return next(iter(self._findings.values()), None)

    def compare_count(self, found: CommitCount, metadata: Mapping[str, bytes], *, is_only_copy: bool) -> None:
        """Compare the count in the database with that in the commit count file.

        A power cut never removes that file. Without it, an only copy counts as lost, since no peer can clear a doubt.
        """
        self._is_only_copy = is_only_copy
        if reason := describe_lost_commits(self._counted, found):
            self._findings.setdefault(LOG_TRUNCATED_METADATA, reason)
        is_counted = self._counted is not None and self._counted.incarnation == found.incarnation
        has_sound_log = self._has_log and LOG_IN_DOUBT_METADATA not in self._findings
        if COUNT_FILE_METADATA in metadata and not is_counted and not has_sound_log:
            reason = f"{COMMIT_COUNT_NAME} is missing or invalid, so the write-ahead log may have been lost too"
            self._findings.setdefault(LOG_TRUNCATED_METADATA if is_only_copy else LOG_IN_DOUBT_METADATA, reason)

    def next_count(self, found: CommitCount) -> CommitCount:
        """Return the count with which the file continues.

        That may be less than `found`, because a killed process can leave a commit that was never synced.
        """
        if self._counted is not None and self._counted.incarnation == found.incarnation:
            return min(self._counted, found)
        return found._replace(commits=0)

    def as_metadata(self) -> dict[str, bytes]:
        return {name: reason.encode() for name, reason in self._findings.items()}

    def save_evidence(self) -> None:
        """Write the marker files, and copy a log that no other node can replace. Call this before SQLite opens it."""
        for name in sorted(self._findings.keys() - self._saved):
            # SQLite drops the intact frames after a bad one.
            if name == LOG_TRUNCATED_METADATA and self._is_only_copy and self._has_frames:
                self._findings[name] += f". A copy of the log is in {self._directory.set_log_copy_aside().name}"
            self._directory.write_marker(_MARKERS[name], self._findings[name])

    def store(self, connection: sqlite3.Connection, metadata: dict[str, bytes]) -> None:
        """Move the findings to the node's metadata, in memory and, unless the database is full or locked, on disk.

        These writes do not increment the commit count, which must stay below the value that the peers remember.
        """
        for name, reason in self.as_metadata().items():
            metadata[name] = reason
            with suppress(RetryableWriteError), rollback_on_error(connection, self._directory.path):
                connection.execute(*metadata_statement(name, reason))
                self._directory.clear_marker(_MARKERS[name])
