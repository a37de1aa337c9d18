"""Reads the contents of a file at one moment for a backup, and restores a backup into an empty file."""

from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, closing
from functools import partial

from msgspec import msgpack
from msgspec.structs import replace

from kvstore.api.limits import LIST_LIMIT_MAX, VALUE_BYTES_MAX
from kvstore.backends.file.calls import FileCall, client_errors
from kvstore.backends.file.policies import read_policies
from kvstore.backends.file.quotas import update_sums
from kvstore.backends.file.retired_fences import read_retired_below, retire_below
from kvstore.backends.list_cursor import ListCursor, end_of_subtree
from kvstore.cluster.model.history import POLICY_AND_HISTORY_KEYS
from kvstore.cluster.model.locks import state
from kvstore.cluster.model.locks.vote import VOTE_PREFIX, VoteDecision, expiry_ms, vote_key
from kvstore.cluster.model.snapshot_entries import RESTORE_KEY, RestoreMarker, SnapshotEntry
from kvstore.storage.ballot import ballot_of
from kvstore.storage.record import Record
from kvstore.storage.shared_file.errors import EntryCorrupt
from kvstore.storage.shared_file.private_copy import PrivateCopy
from kvstore.storage.shared_file.rows import RegisterRow, decode_entry_row
from kvstore.storage.shared_file.transaction import ReadTransaction, WriteTransaction

VOTES_PER_PAGE = 256
"""With values of the largest size, a page has 16 MiB."""


class FileSnapshot:
    """The contents of a file at the Unix time `moment_ms`."""

    def __init__(self, file: ReadTransaction, moment_ms: int) -> None:
        self._file = file
        self.moment_ms = moment_ms
        self.corrupt_records = 0
        """The number of internal records that entries() has skipped, so that the keys can still be saved."""

    def entries(self, prefix: str) -> Iterator[SnapshotEntry]:
        """Yield the policies, history, highest fencing token and votes, and the keys with a prefix, in key order."""
        file = self._file
        last_version = file.last_version()  # No history has a higher version, and a restore continues above it.
        for kind in sorted((*POLICY_AND_HISTORY_KEYS, RESTORE_KEY, VOTE_PREFIX)):
            if kind == RESTORE_KEY:
                if fence := self._highest_fence():
                    yield SnapshotEntry(kind, last_version, msgpack.encode(RestoreMarker(fence=fence)))
                continue
            for name, value in self._registers(kind):
                expires_at_ms = expiry_ms(value) if kind == VOTE_PREFIX else 0
                if not 0 < expires_at_ms <= self.moment_ms:
                    yield SnapshotEntry(name, last_version, value, expires_at_ms=expires_at_ms)
        version = ballot_of(self.moment_ms, 0, 0)
        keys = ListCursor(prefix, None)
        with closing(file.rows(keys.first, keys.end, values=True)) as rows:
            for row in rows:
                if not (record := decode_entry_row(row)).is_expired(self.moment_ms):
                    yield replace(SnapshotEntry.from_record(row[0], record), version=version)

    def _highest_fence(self) -> int:
        """Return the highest fencing token that was granted or retired. A restore rejects all tokens up to it."""
        fence = max((state.decode(value).fence for _, value in self._registers(state.LOCK_PREFIX)), default=0)
        try:
            return max(fence, read_retired_below(self._file))
        except EntryCorrupt:
            self.corrupt_records += 1
            return fence

    def _registers(self, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
        for name in _register_keys(self._file, prefix):
            try:
                if (value := self._file.register(name).value) is not None:
                    yield name, value
            except EntryCorrupt:
                self.corrupt_records += 1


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

    async def votes(self, prefix: str, first: bytes) -> tuple[dict[str, VoteDecision], bytes | None]:
        """Return the decisions of the votes with a prefix from the name `first` on, and the name at which to go on."""

        def read(file: ReadTransaction) -> tuple[dict[str, VoteDecision], bytes | None]:
            keys = file.register_keys(VOTE_PREFIX + first, end_of_subtree(vote_key(prefix)), VOTES_PER_PAGE)
            stored = {key.removeprefix(VOTE_PREFIX).decode(): file.register(key).value for key in keys}
            decisions = {name: msgpack.decode(value, type=VoteDecision) for name, value in stored.items() if value}
            return decisions, keys[-1].removeprefix(VOTE_PREFIX) + b"\0" if len(keys) == VOTES_PER_PAGE else None

        return await self._call.read(read)

    async def restore(
        self, entries: Callable[[], Iterable[SnapshotEntry]], highest_version: int, highest_fence: int
    ) -> int | None:
        """Write the keys, votes, policies and history of a backup in one transaction, and return the number of keys.

        Return None and write nothing if the file already has keys, policies or history. The keys get versions above
        `highest_version`. If `highest_fence` is not 0, the file rejects that fencing token and all that were granted
        before now. Expired keys, values that are too large for a file, and votes that it has decided are left out.
        """
        return await self._call.write(partial(self._restore, entries, highest_version, highest_fence))

    def _restore(
        self,
        entries: Callable[[], Iterable[SnapshotEntry]],
        highest_version: int,
        highest_fence: int,
        file: WriteTransaction,
    ) -> int | None:
        keys = ListCursor("", None)
        has_history = any(any(_register_keys(file, kind)) for kind in POLICY_AND_HISTORY_KEYS)
        if file.has_keys(keys.first, keys.end) or has_history:
            return None
        now_ms = self._call.clock.wall_ms()
        file.skip_versions(highest_version)
        floor = highest_fence and retire_below(file, max(highest_fence, now_ms) + 1)
        restored = 0
        for entry in entries():
            if entry.value is None or 0 < entry.expires_at_ms <= now_ms:
                continue
            is_new_vote = entry.key.startswith(VOTE_PREFIX) and file.register(entry.key).value is None
            if is_new_vote or entry.key.startswith(POLICY_AND_HISTORY_KEYS):
                file.put_register(entry.key, RegisterRow(entry.value))
            elif entry.is_user_value and len(entry.value) <= VALUE_BYTES_MAX:
                version = file.next_version(now_ms)
                fences = deleted.fences if (deleted := file.header(entry.key)) else None
                fences = dict.fromkeys(entry.fences, floor) | (fences or {}) if entry.fences else fences
                record = Record(version, version, False, entry.value, entry.content_type, entry.expires_at_ms, fences)
                file.put(entry.key, record)
                restored += 1
        update_sums(file, read_policies(file), now_ms)
        return restored


def _register_keys(file: ReadTransaction, prefix: bytes) -> Iterator[bytes]:
    first = prefix
    while names := file.register_keys(first, end_of_subtree(prefix), LIST_LIMIT_MAX):
        yield from names
        first = names[-1] + b"\0"
