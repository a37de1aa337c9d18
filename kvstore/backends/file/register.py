"""The atomic registers behind the locks and votes of a shared file.

The lock and vote algorithms in cluster/model/locks need only a register that can be read and changed atomically. Here a
register is one row of the file, and a change is an exclusive SQLite transaction.
"""

import math

from msgspec.structs import replace

from kvstore.backends.file.calls import FileCall
from kvstore.backends.file.lock_metadata import LockMetadata, decode_metadata, encode_metadata
from kvstore.backends.file.retired_fences import read_retired_below
from kvstore.backends.forgetting import state_to_store
from kvstore.cluster.model.locks import vote
from kvstore.cluster.model.locks.leadership import Leadership
from kvstore.cluster.model.locks.lease_tracker import LeaseTracker
from kvstore.cluster.model.locks.register import MayBeChanged, NotChanged, RegisterFunction, RegisterResult
from kvstore.cluster.model.locks.state import LockRequest, LockState, encode
from kvstore.cluster.model.locks.state import decode as state_of
from kvstore.storage.engine import CommitFailed, StorageError
from kvstore.storage.shared_file.changes import FileChange
from kvstore.storage.shared_file.rows import RegisterRow
from kvstore.storage.shared_file.transaction import WriteTransaction


class FileLeaseTracker(LeaseTracker):
    """Tracks when each lock lease in a shared file started, to decide when an expired lock may be taken over.

    A lease starts at the time stored in the file, or when this process first saw the lease, whichever is earlier. The
    stored time is written in the transaction that grants or renews the lease. The holder starts counting before that
    transaction, so the holder always considers its lease expired before any other process does.
    """

    def observe_stored(self, key: bytes, state: LockState, metadata: LockMetadata) -> None:
        """Record the state of a lock, and move each lease start back to the time in the file if that is earlier."""
        self.observe(key, state)
        seen = self._seen.get(key, {})
        for identity, stored_ms in metadata.lease_starts_ms().items():
            if identity in seen:
                since_s, grant = seen[identity]
                seen[identity] = min(since_s, stored_ms / 1000), grant


class FileRegister:
    """An implementation of the Register protocol that keeps its value in one row of a shared file."""

    def __init__(self, key: bytes, call: FileCall) -> None:
        self.key = key
        self._call = call

    async def read(self, timeout_s: float) -> bytes | None:
        """Return the value in this row of the file, or None if the row was never written."""
        return (await self._read_cell(timeout_s)).value

    async def change(self, function: RegisterFunction, timeout_s: float) -> RegisterResult:
        """Atomically replace the row's value with the result of `function`. A result of None changes nothing."""
        try:
            return await self._call.runner.write(lambda file: self._apply(file, function), timeout_s)
        except CommitFailed as error:
            raise MayBeChanged(error) from error
        except StorageError as error:
            raise NotChanged(error) from error

    async def _read_cell(self, timeout_s: float) -> RegisterRow:
        try:
            return await self._call.runner.read(lambda file: file.register(self.key), timeout_s)
        except StorageError as error:
            raise NotChanged(error) from error

    def _apply(self, file: WriteTransaction, function: RegisterFunction) -> RegisterResult:
        before = file.register(self.key).value
        value = function(before, self._call.clock.wall_ms())
        if value is None:
            return RegisterResult(before, False)
        file.put_register(self.key, RegisterRow(value))
        return RegisterResult(value, True)


class VoteRegister(FileRegister):
    """The row of a vote. An expired one is deleted before it is reported as absent, as the clock may be set back."""

    async def read(self, timeout_s: float) -> bytes | None:
        value = await super().read(timeout_s)
        return (await self.change(lambda *_: None, timeout_s)).value if self._is_expired(value) else value

    def _apply(self, file: WriteTransaction, function: RegisterFunction) -> RegisterResult:
        if self._is_expired(file.register(self.key).value):
            file.drop_register(self.key)
        return super()._apply(file, function)

    def _is_expired(self, value: bytes | None) -> bool:
        return 0 < vote.expiry_ms(value) <= self._call.clock.wall_ms()


class LockRegister(FileRegister):
    """Reads and atomically updates one lock's row in a shared file: its holders, lease start times and queue.

    If `contender` (a client that wants the lock) is set, the holders change only if no other waiter is ahead of that
    client in the queue.
    """

    def __init__(self, key: bytes, call: FileCall, clock_id: str, leases: FileLeaseTracker) -> None:
        super().__init__(key, call)
        self._clock_id = clock_id
        self.leases = leases
        self.contender: LockRequest | None = None
        self.is_waiting = False
        """True if the contender stays in the queue until it gets the lock, and False if it tries only once."""
        self.leaving_token = b""
        """The lock token of a waiter that has given up. The next update of the lock removes it from the queue."""
        self._committed_metadata = self.metadata = LockMetadata(clock_id)
        """The lock's metadata as of the last read or change through this object."""

    def now_ms(self) -> int:
        """Return the monotonic time in milliseconds, rounded up so that a lease never seems older than it is."""
        return math.ceil(self._call.clock.monotonic_s() * 1000)

    async def read(self, timeout_s: float) -> bytes | None:
        """Return the encoded state of the lock, and update `metadata` from the same row."""
        cell = await self._read_cell(timeout_s)
        self.observe(cell)
        return cell.value

    def observe(self, cell: RegisterRow) -> LockState:
        """Update `metadata` and the lease tracker from a row that was read from the file, and return its state."""
        return self._observe(state_of(cell.value), decode_metadata(cell.metadata, self._clock_id, self.now_ms()))

    async def change(self, function: RegisterFunction, timeout_s: float) -> RegisterResult:
        """Apply `function` to the state of the lock, and update `metadata` once the transaction has committed."""
        changed = await super().change(function, timeout_s)
        self._observe(state_of(changed.value), self._committed_metadata)
        return changed

    def _observe(self, state: LockState, metadata: LockMetadata) -> LockState:
        self.metadata = metadata
        self.leases.observe_stored(self.key, state, metadata)
        return state

    def _apply(self, file: WriteTransaction, function: RegisterFunction) -> RegisterResult:
        cell = file.register(self.key)
        now_ms = self.now_ms()
        before = decode_metadata(cell.metadata, self._clock_id, now_ms)
        is_first = self.contender is None or before.position(self.contender.token) == 0
        value = self._next_value(file, function, cell.value) if is_first else None
        stored = cell.value if value is None else value
        after = self._updated_metadata(before, state_of(stored), now_ms)
        if value is not None:
            after = replace(after, changed_ms=self._call.clock.wall_ms())
            self._log_new_leader(file, cell.value, value)
        if value is not None or after != before:
            file.put_register(self.key, RegisterRow(stored, encode_metadata(after)))
        self._committed_metadata = after
        return RegisterResult(stored, value is not None)

    def _log_new_leader(self, file: WriteTransaction, before: bytes | None, after: bytes) -> None:
        """Log a change of leader for observers. Watches skip it, because the lock's key is internal."""
        if file.changes.is_enabled and (new := Leadership.of(state_of(after))) != Leadership.of(state_of(before)):
            leader = None if new.leader is None else new.leader.encode()
            file.changes.add([FileChange(self.key, "delete" if leader is None else "put", new.term, leader)])

    def _next_value(self, file: WriteTransaction, function: RegisterFunction, before: bytes | None) -> bytes | None:
        retired_below = read_retired_below(file)
        value = function(before, max(self._call.clock.wall_ms(), retired_below))
        return None if value is None else encode(state_to_store(state_of(value), retired_below))

    def _updated_metadata(self, before: LockMetadata, state: LockState, now_ms: int) -> LockMetadata:
        after = before.with_grants(state, now_ms).without(self.leaving_token)
        if (contender := self.contender) is None:
            return after
        if self.is_waiting and state.grant_for_token(contender.token) is None:
            return after.with_heartbeat(contender.token, contender.owner, now_ms)
        return after.without(contender.token)
