"""Removes unused locks, the fencing tokens of deleted keys, and whatever has expired from a shared file.

A sweep visits all rows, so it also finds those that no index lists. Each write takes one step of it, in its own
transaction. The file stores how far the sweep has come, so even processes that write only once complete it.
"""

import math
from collections.abc import Callable
from contextlib import suppress

from msgspec import Struct, msgpack
from msgspec.structs import replace

from kvstore.backends.file import entries, idempotency
from kvstore.backends.file.lock_metadata import LockMetadata, decode_metadata, encode_metadata
from kvstore.backends.file.register import FileLeaseTracker
from kvstore.backends.file.retired_fences import retire_below
from kvstore.backends.forgetting import SWEEP_EVERY_MS, is_sweep_due, state_to_store
from kvstore.backends.list_cursor import end_of_subtree
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.locks.forgetting import RETENTION_MS, lock_expiry_ms, lowest_usable_fence
from kvstore.cluster.model.locks.state import LOCK_PREFIX, LockState, after_expiry, decode, encode, lock_key
from kvstore.cluster.model.locks.vote import VOTE_PREFIX, expiry_ms
from kvstore.cluster.runtime.clock import Clock
from kvstore.storage.ballot import unix_ms_of
from kvstore.storage.shared_file.errors import EntryCorrupt
from kvstore.storage.shared_file.rows import RegisterRow
from kvstore.storage.shared_file.transaction import WriteTransaction

STEP_ROWS = 128
"""The rows of each kind that a step visits. More would delay the write, and all others that wait for the file."""
STEP_BYTES_MAX = 1 << 20
"""A step ends early among large votes and semaphores."""
STEP_EXPIRED = 32
"""The expired values and idempotency records that a step deletes. They are fewer, because each can be large."""
_PROGRESS_KEY = REGISTER_PREFIX + b"sweep"


class SweepProgress(Struct, frozen=True):
    """Where a sweep continues among each kind of row, or None if it has visited all of them."""

    began_ms: int = 0
    lock: bytes | None = None
    vote: bytes | None = None
    entry: int | None = None
    has_expired_rows: bool = False

    @property
    def is_finished(self) -> bool:
        return self == SweepProgress(self.began_ms)


class FileSweeper:
    def __init__(self, clock: Clock, clock_id: str) -> None:
        self._clock = clock
        self._clock_id = clock_id
        self._last_sweep_ms = 0
        """When the last sweep began that this process knows to be finished."""

    def step(self, file: WriteTransaction, changed_rows: int) -> None:
        """Continue the sweep, or begin one if it is due. A larger write takes a larger step, so the sweep keeps up."""
        now_ms = self._clock.wall_ms()
        if not is_sweep_due(self._last_sweep_ms, now_ms):
            return
        progress = stored = _read_progress(file)
        if progress.is_finished and is_sweep_due(progress.began_ms, now_ms):
            file.index_held_locks()
            progress = SweepProgress(now_ms, LOCK_PREFIX, VOTE_PREFIX, 0, True)
        progress = _Step(file, self._clock, self._clock_id).run(progress, STEP_ROWS + 2 * changed_rows)
        if not (progress.is_finished and stored.is_finished):
            file.put_register(_PROGRESS_KEY, RegisterRow(msgpack.encode(progress)))
        if progress.is_finished:
            self._last_sweep_ms = progress.began_ms


def _read_progress(file: WriteTransaction) -> SweepProgress:
    with suppress(EntryCorrupt):
        if (value := file.register(_PROGRESS_KEY).value) is not None:
            return msgpack.decode(value, type=SweepProgress)
    return SweepProgress()


class _Step:
    """One step of a sweep. It skips corrupt rows, which are reported to the callers that request them."""

    def __init__(self, file: WriteTransaction, clock: Clock, clock_id: str) -> None:
        self._file = file
        self._clock = clock
        self._clock_id = clock_id
        self._now_ms = clock.wall_ms()
        self._horizon_ms = self._now_ms - RETENTION_MS

    def run(self, progress: SweepProgress, entries_max: int) -> SweepProgress:
        return SweepProgress(
            progress.began_ms,
            has_expired_rows=progress.has_expired_rows and self._delete_expired(),
            lock=self._visit_registers(LOCK_PREFIX, progress.lock, self._visit_lock),
            vote=self._visit_registers(VOTE_PREFIX, progress.vote, self._visit_vote),
            entry=self._visit_deleted_keys(progress.entry, entries_max),
        )

    def _delete_expired(self) -> bool:
        """Delete rows that no later write of their kind has deleted in passing. Return True if more may remain."""
        file, overdue_ms = self._file, self._now_ms - SWEEP_EVERY_MS
        rows_before = file.changed_rows
        for key in entries.sweep(file, overdue_ms, STEP_EXPIRED):
            self._visit_deleted_key(key)
        idempotency.delete_expired(file, overdue_ms, STEP_EXPIRED)
        return file.changed_rows - rows_before >= STEP_EXPIRED

    def _visit_registers(
        self, prefix: bytes, first: bytes | None, visit: Callable[[bytes, RegisterRow], None]
    ) -> bytes | None:
        if first is None:
            return None
        rows, following = self._file.intact_registers(first, end_of_subtree(prefix), STEP_ROWS, STEP_BYTES_MAX)
        for key, row in rows:
            visit(key, row)
        return following

    def _visit_vote(self, key: bytes, row: RegisterRow) -> None:
        if 0 < expiry_ms(row.value) <= self._now_ms:
            self._file.drop_register(key)

    def _visit_lock(self, key: bytes, row: RegisterRow) -> None:
        before = decode(row.value)
        if min((grant.fence for grant in before.grants), default=before.fence) > self._horizon_ms:
            return
        monotonic_ms = math.ceil(self._clock.monotonic_s() * 1000)
        metadata = decode_metadata(row.metadata, self._clock_id, monotonic_ms)
        state = self._without_expired_grants(key, before, metadata)
        if 0 < lock_expiry_ms(state, metadata.changed_ms) <= self._now_ms and not metadata.queue:
            retire_below(self._file, state.fence + 1)
            self._file.drop_register(key)
        elif state != before or (metadata.changed_ms <= self._horizon_ms and not metadata.lease_starts):
            # A lease from before a reboot is timed from now, so that the next sweep can tell whether it has expired.
            # Both sweeps need one clock id: the same boot, and on Windows, which has no boot id, the same process.
            metadata = metadata.with_grants(state, monotonic_ms)
            self._file.put_register(key, RegisterRow(encode(state), encode_metadata(metadata)))

    def _without_expired_grants(self, key: bytes, state: LockState, metadata: LockMetadata) -> LockState:
        leases = FileLeaseTracker(self._clock)
        leases.observe_stored(key, state, metadata)
        return after_expiry(state, leases.expired_grants(key)) or state

    def _visit_deleted_keys(self, position: int | None, limit: int) -> int | None:
        if position is None:
            return None
        keys, following = self._file.deleted_keys(position, limit)
        for key in keys:
            self._visit_deleted_key(key)
        return following

    def _visit_deleted_key(self, key: bytes) -> None:
        with suppress(EntryCorrupt):
            if (record := self._file.header(key)) is None or record.value is not None or not record.fences:
                return
            is_old = max(unix_ms_of(record.version), *record.fences.values()) <= self._horizon_ms
            if is_old and all(self._retire_earlier_tokens(name, fence) for name, fence in record.fences.items()):
                self._file.put(key, replace(record, fences=None))

    def _retire_earlier_tokens(self, name: str, fence: int) -> bool:
        """Make the whole file refuse the tokens of a lock below `fence`. Return False if one of them is still held."""
        row = self._file.register(lock_key(name))
        state = decode(row.value)
        if lowest_usable_fence(state, fence) < fence:
            return False
        if (trimmed := state_to_store(state, retire_below(self._file, fence))) != state:
            self._file.put_register(lock_key(name), row._replace(value=encode(trimmed)))
        return True
