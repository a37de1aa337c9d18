"""The atomic registers behind the locks and votes of a shared file.

The lock and vote algorithms in cluster/model/locks need only a register that can be read and changed atomically. Here a
register is one row of the file, and a change is an exclusive SQLite transaction.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

import msgspec

from kvstore.backends.file.lock_metadata import LockMetadata, decode_metadata, encode_metadata
from kvstore.backends.file.transaction_runner import TransactionRunner
from kvstore.cluster.model.locks.lease_tracker import LeaseTracker
from kvstore.cluster.model.locks.register import MayBeChanged, NotChanged, RegisterFunction, RegisterResult
from kvstore.cluster.model.locks.state import GrantId, LockState
from kvstore.cluster.model.locks.state import decode as state_of
from kvstore.cluster.runtime.clock import Clock
from kvstore.storage.engine import CommitFailed, StorageError
from kvstore.storage.shared_file.rows import RegisterRow
from kvstore.storage.shared_file.transaction import WriteTransaction


class FileLeaseTracker(LeaseTracker):
    """Tracks when each lock lease in a shared file started, to decide when an expired lock may be taken over.

    A lease starts at the time stored in the file, or when this process first saw the lease, whichever is earlier. The
    stored time is written in the transaction that grants or renews the lease. The holder starts counting before that
    transaction, so the holder always considers its lease expired before any other process does.
    """

    _recorded: tuple[bytes, Mapping[GrantId, float]] = (b"", {})

    def learn(self, key: bytes, since_s: Mapping[GrantId, float]) -> None:
        """Remember the lease start times that the file has for a lock. Call learn() just before observe()."""
        self._recorded = key, since_s

    def observe(self, key: bytes, state: LockState) -> None:
        """Record the current state of a lock, and move each lease start back to the time in the file if that is
        earlier.
        """
        super().observe(key, state)
        recorded_key, recorded = self._recorded
        seen = self._seen.get(key)
        if seen is None or recorded_key != key:
            return
        for identity, (since_s, grant) in seen.items():
            seen[identity] = min(since_s, recorded.get(identity, since_s)), grant


class FileRegister:
    """An implementation of the Register protocol that keeps its value in one row of a shared file."""

    def __init__(self, key: bytes, runner: TransactionRunner, clock: Clock) -> None:
        self.key = key
        self._runner = runner
        self._clock = clock

    async def read(self, timeout_s: float) -> bytes | None:
        """Return the value in this row of the file, or None if the row was never written."""
        return (await self._read_cell(timeout_s)).value

    async def change(self, function: RegisterFunction, timeout_s: float) -> RegisterResult:
        """Atomically replace the row's value with the result of `function`. A result of None changes nothing."""
        try:
            return await self._runner.write(lambda file: self._apply(file, function), timeout_s)
        except CommitFailed as error:
            raise MayBeChanged(error) from error
        except StorageError as error:
            raise NotChanged(error) from error

    async def _read_cell(self, timeout_s: float) -> RegisterRow:
        try:
            return await self._runner.read(lambda file: file.register(self.key), timeout_s)
        except StorageError as error:
            raise NotChanged(error) from error

    def _apply(self, file: WriteTransaction, function: RegisterFunction) -> RegisterResult:
        before = file.register(self.key).value
        value = function(before, self._clock.wall_ms())
        if value is None:
            return RegisterResult(before, False)
        file.put_register(self.key, RegisterRow(value))
        return RegisterResult(value, True)


class Contender(msgspec.Struct, frozen=True):
    """The client that is trying to acquire a lock in a shared file."""

    token: bytes
    owner: str
    is_waiting: bool
    """True if the caller stays in the queue until it gets the lock, and False if it tries only once."""


class LockRegister(FileRegister):
    """Reads and atomically updates one lock's row in a shared file: its holders, lease start times and queue.

    If `contender` (a client that wants the lock) is set, the holders change only if no other waiter is ahead of that
    client in the queue.
    """

    def __init__(
        self,
        key: bytes,
        runner: TransactionRunner,
        clock: Clock,
        clock_id: str,
        leases: FileLeaseTracker,
        contender: Contender | None = None,
    ) -> None:
        super().__init__(key, runner, clock)
        self._clock_id = clock_id
        self._leases = leases
        self.contender = contender
        self.leaving_token: bytes | None = None
        """The lock token of a waiter that has given up. The next update of the lock removes that waiter from the queue.
        """
        self._committed_metadata = LockMetadata(clock_id)
        self.metadata = self._committed_metadata
        """The lock's metadata as of the last read or change through this object."""

    def now_ms(self) -> int:
        """Return the monotonic time in milliseconds, rounded up so that a lease never seems older than it is."""
        return math.ceil(self._clock.monotonic_s() * 1000)

    async def read(self, timeout_s: float) -> bytes | None:
        """Return the encoded state of the lock, and update `metadata` from the same row."""
        cell = await self._read_cell(timeout_s)
        self.observe(cell)
        return cell.value

    def observe(self, cell: RegisterRow) -> None:
        """Update `metadata` and the lease tracker from a row that was read from the file."""
        self._learn(decode_metadata(cell.metadata, self._clock_id, self.now_ms()))

    async def change(self, function: RegisterFunction, timeout_s: float) -> RegisterResult:
        """Apply `function` to the state of the lock, and update `metadata` once the transaction has committed."""
        changed = await super().change(function, timeout_s)
        self._learn(self._committed_metadata)
        return changed

    def _learn(self, metadata: LockMetadata) -> None:
        self.metadata = metadata
        self._leases.learn(
            self.key, {identity: since_ms / 1000 for identity, since_ms in metadata.lease_starts_ms().items()}
        )

    def _apply(self, file: WriteTransaction, function: RegisterFunction) -> RegisterResult:
        cell = file.register(self.key)
        now_ms = self.now_ms()
        before = decode_metadata(cell.metadata, self._clock_id, now_ms)
        is_first = self.contender is None or before.position(self.contender.token) == 0
        value = function(cell.value, self._clock.wall_ms()) if is_first else None
        stored = cell.value if value is None else value
        after = self._updated_metadata(before, stored, now_ms)
        if value is not None or after != before:
            file.put_register(self.key, RegisterRow(stored, encode_metadata(after)))
        self._committed_metadata = after
        return RegisterResult(stored, value is not None)

    def _updated_metadata(self, before: LockMetadata, value: bytes | None, now_ms: int) -> LockMetadata:
        state = state_of(value)
        after = before.with_grants(state, now_ms)
        if self.leaving_token is not None:
            after = after.without(self.leaving_token)
        contender = self.contender
        if contender is None:
            return after
        if contender.is_waiting and state.grant_for_token(contender.token) is None:
            return after.with_heartbeat(contender.token, contender.owner, now_ms)
        return after.without(contender.token)
