"""Reads the keys, policies and history of a file at one moment for a backup, and restores them into an empty file."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, closing
from functools import partial

from kvstore.api.limits import LIST_LIMIT_MAX, VALUE_BYTES_MAX
from kvstore.backends.file.calls import FileCall, client_errors
from kvstore.backends.file.policies import read_policies
from kvstore.backends.file.quotas import update_sums
from kvstore.backends.list_cursor import ListCursor, end_of_subtree
from kvstore.cluster.model.history import POLICY_AND_HISTORY_KEYS
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.storage.ballot import ballot_of
from kvstore.storage.record import Record
from kvstore.storage.shared_file.errors import EntryCorrupt
from kvstore.storage.shared_file.private_copy import PrivateCopy
from kvstore.storage.shared_file.rows import RegisterRow, decode_entry_row
from kvstore.storage.shared_file.transaction import ReadTransaction, WriteTransaction


class FileSnapshot:
    """The contents of a file at the Unix time `moment_ms`."""

    def __init__(self, file: ReadTransaction, moment_ms: int) -> None:
        self._file = file
        self.moment_ms = moment_ms
        self.corrupt_records = 0
        """The number of policy and history records that entries() has skipped, so that the keys can still be saved."""

    def entries(self, prefix: str) -> Iterator[SnapshotEntry]:
        """Yield all policy and history records, and then the keys with a prefix, in key order."""
        file = self._file
        last_version = file.last_version()  # No history has a higher version, and a restore continues above it.
        for name in _policy_and_history_keys(file):
            try:
                if (value := file.register(name).value) is not None:
                    yield SnapshotEntry(name, last_version, value)
            except EntryCorrupt:
                self.corrupt_records += 1
        version = ballot_of(self.moment_ms, 0, 0)
        keys = ListCursor(prefix, None)
        with closing(file.rows(keys.first, keys.end, values=True)) as rows:
            for row in rows:
                if not (record := decode_entry_row(row)).is_expired(self.moment_ms):
                    yield SnapshotEntry(row[0], version, record.value, record.content_type, record.expires_at_ms)


class FileBackups:
    """Takes snapshots of a file and restores backups into it. Its methods raise KvstoreError."""

    def __init__(self, call: FileCall) -> None:
        self._call = call

    @asynccontextmanager
    async def snapshot(self) -> AsyncIterator[FileSnapshot]:
        """Yield a snapshot. Writers wait only while the file's pages are copied to a temporary file."""
        copy, moment_ms = await self._call.read(lambda file: (PrivateCopy(file), self._call.clock.wall_ms()))
        with client_errors(is_read=True), copy.reading() as file:
            yield FileSnapshot(file, moment_ms)

    async def restore(self, entries: Callable[[], Iterable[SnapshotEntry]], highest_version: int) -> int | None:
        """Write the keys, policies and history of a backup in one transaction, and return the number of keys.

        Return None and write nothing if the file already has keys, policies or history. The keys get versions above
        `highest_version`. Expired keys and values that are too large for a file are left out.
        """
        return await self._call.write(partial(self._restore, entries, highest_version))

    def _restore(
        self, entries: Callable[[], Iterable[SnapshotEntry]], highest_version: int, file: WriteTransaction
    ) -> int | None:
        keys = ListCursor("", None)
        if file.has_keys(keys.first, keys.end) or any(_policy_and_history_keys(file)):
            return None
        now_ms = self._call.clock.wall_ms()
        file.skip_versions(highest_version)
        restored = 0
        for entry in entries():
            if entry.value is None or 0 < entry.expires_at_ms <= now_ms:
                continue
            if entry.key.startswith(POLICY_AND_HISTORY_KEYS):
                file.put_register(entry.key, RegisterRow(entry.value))
            elif entry.is_user_value and len(entry.value) <= VALUE_BYTES_MAX:
                version = file.next_version(now_ms)
                fences = deleted.fences if (deleted := file.header(entry.key)) else None
                record = Record(version, version, False, entry.value, entry.content_type, entry.expires_at_ms, fences)
                file.put(entry.key, record)
                restored += 1
        update_sums(file, read_policies(file), now_ms)
        return restored


def _policy_and_history_keys(file: ReadTransaction) -> Iterator[bytes]:
    for prefix in sorted(POLICY_AND_HISTORY_KEYS):
        first = prefix
        while names := file.register_keys(first, end_of_subtree(prefix), LIST_LIMIT_MAX):
            yield from names
            first = names[-1] + b"\0"
