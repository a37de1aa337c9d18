"""FileRegister: a register that is a row of the file. Its atomic step is a transaction that nobody else can be in.

Waiting for a lock in shared memory (Wait): nobody can wake who waits, so it looks again and again. Looking takes no
write lock. The register is changed only when a try may succeed, or when it is time to say that somebody still waits: so
a hundred who wait hardly slow down the one that holds the lock.

Notes: what stands beside a lock's register in the file, and is no part of the lock.

    seen    since when each grant stands as it does. A process that comes later need not watch a dead holder's lease
            from its beginning: one that is started every minute, and tries once, would never get the lock.
    line    who waits, in order of arrival, each with the moment it was last heard of. Shared memory promises no
            order: without a line, who releases a lock and wants it again gets it nearly every time.

Safety rests on neither: the lock grants only where a permit is left, or over grants whose lease is over; a line that is
lost, or is full of the dead, costs time. All moments are of one era; of another era nothing is believed.
"""

from __future__ import annotations

import asyncio
import math
import os
import random
import secrets
from collections.abc import Mapping
from pathlib import Path

import msgspec

from kvstore.api.error_mapping import lock_held
from kvstore.backends.file.boot_id import boot_id
from kvstore.backends.file.transaction_runner import TransactionRunner
from kvstore.cluster.model.locks.lease_tracker import LeaseTracker
from kvstore.cluster.model.locks.lock import RegisterLock
from kvstore.cluster.model.locks.register import MayBeChanged, NotChanged, RegisterFunction, RegisterResult
from kvstore.cluster.model.locks.state import GrantId, LockGrant, LockRequest, LockState, after_acquire
from kvstore.cluster.model.locks.state import decode as state_of
from kvstore.cluster.runtime.clock import Clock
from kvstore.storage.engine import CommitFailed, StorageError
from kvstore.storage.shared_file.errors import FileBusy
from kvstore.storage.shared_file.rows import RegisterRow
from kvstore.storage.shared_file.transaction import WriteTransaction

# -- moments -----------------------------------------------------------------------------------------------------------
# The kernel's monotonic clock is the same for all processes of a host from one boot to the next, but for those in a
# time namespace of their own. So a moment that one process wrote down means something to another of the same era, and
# nothing to any other.

_TIME_NAMESPACE = Path("/proc/self/ns/time")


def monotonic_clock_id() -> str:
    """The boot, and the time namespace; where the system does not tell, an era of this process alone."""
    try:
        boot = boot_id()
    except OSError:
        return secrets.token_hex(8)
    try:
        namespace = os.readlink(_TIME_NAMESPACE)
    except OSError:  # macOS and Linux before 5.6 have no time namespaces
        namespace = ""
    return f"{boot} {namespace}"


# -- notes -------------------------------------------------------------------------------------------------------------

HEARTBEAT_MS = 400
"""How often those who wait say that they still do."""
WAITER_TIMEOUT_MS = 1_500
"""Who was not heard of for so long is passed over: it has died, or was stopped."""


class QueuedWaiter(msgspec.Struct, frozen=True, array_like=True):
    """Somebody in the line."""

    token: bytes
    """The digest of the token that it wishes to hold the lock by."""
    owner: str
    heartbeat_ms: int


class LockMetadata(msgspec.Struct, frozen=True, array_like=True):
    """What stands beside the register."""

    clock_id: str = ""
    lease_starts: tuple[tuple[int, int, int], ...] = ()
    """(fence, renewals, since when in milliseconds of the era) of each grant."""
    queue: tuple[QueuedWaiter, ...] = ()

    def lease_starts_ms(self) -> Mapping[GrantId, int]:
        """Since when the grants stand, by their identity."""
        return {(fence, renewals): since_ms for fence, renewals, since_ms in self.lease_starts}

    def is_heartbeat_due(self, token: bytes, now_ms: int) -> bool:
        """Whether somebody who waits has not been heard of for a while; so it is when it is not in the line."""
        waiter = next((waiter for waiter in self.queue if waiter.token == token), None)
        return waiter is None or now_ms - waiter.heartbeat_ms >= HEARTBEAT_MS

    def position(self, token: bytes) -> int:
        """How many are in front; all, where it is not in the line."""
        return next((position for position, waiter in enumerate(self.queue) if waiter.token == token), len(self.queue))

    def with_grants(self, state: LockState, now_ms: int) -> LockMetadata:
        """The notes once the register holds this state: a grant that was not there before stands since now."""
        since = self.lease_starts_ms()
        seen = tuple((*grant.identity, since.get(grant.identity, now_ms)) for grant in state.grants)
        return LockMetadata(self.clock_id, seen, self.queue)

    def with_heartbeat(self, token: bytes, owner: str, now_ms: int) -> LockMetadata:
        """The notes once somebody has said that it waits: where it stood, or at the end."""
        if not self.is_heartbeat_due(token, now_ms):
            return self
        refreshed = QueuedWaiter(token, owner, now_ms)
        position = self.position(token)
        return LockMetadata(
            self.clock_id, self.lease_starts, (*self.queue[:position], refreshed, *self.queue[position + 1 :])
        )

    def without(self, token: bytes) -> LockMetadata:
        """The notes once somebody waits no longer."""
        return LockMetadata(
            self.clock_id, self.lease_starts, tuple(waiter for waiter in self.queue if waiter.token != token)
        )


encode_metadata = msgspec.msgpack.Encoder().encode
"""Notes as they stand beside the register."""
_decoder = msgspec.msgpack.Decoder(LockMetadata)


def decode_metadata(encoded: bytes | None, clock_id: str, now_ms: int) -> LockMetadata:
    """The notes as of this moment: without those who are silent, and empty where they are of another era."""
    metadata = LockMetadata() if encoded is None else _decoder.decode(encoded)
    if metadata.clock_id != clock_id:
        return LockMetadata(clock_id)
    return LockMetadata(
        clock_id,
        metadata.lease_starts,
        tuple(waiter for waiter in metadata.queue if now_ms - waiter.heartbeat_ms <= WAITER_TIMEOUT_MS),
    )


FIRST_PAUSE_S = 0.005
PAUSE_GROWTH = 0.05
"""Of the time waited: whoever has waited for a second does not mind another twentieth of it."""
PAUSE_S_MAX = 0.05
QUEUED_PAUSE_S_MAX = 0.1
"""For who is first in the line, and for those behind."""


# -- registers ---------------------------------------------------------------------------------------------------------


class FileLeaseTracker(LeaseTracker):
    """Since when each grant stands: as this process has seen it, or as the file says, whichever is earlier.

    Who writes a grant or a renewal notes the moment in the same transaction. The holder counts from before it asked,
    so its lease is over before anybody's count that begins with that moment; the argument of LeaseTracker holds.
    """

    _recorded: tuple[bytes, Mapping[GrantId, float]] = (b"", {})

    def learn(self, key: bytes, since_s: Mapping[GrantId, float]) -> None:
        """The file's word, by this host's monotonic clock; to be told right before saw() of the same lock."""
        self._recorded = key, since_s

    def observe(self, key: bytes, state: LockState) -> None:
        """See LeaseTracker."""
        super().observe(key, state)
        recorded_key, recorded = self._recorded
        seen = self._seen.get(key)
        if seen is None or recorded_key != key:
            return
        for identity, (since_s, grant) in seen.items():
            seen[identity] = min(since_s, recorded.get(identity, since_s)), grant


class FileRegister:
    """A Register (cluster/model/locks/register.py)."""

    def __init__(self, key: bytes, runner: TransactionRunner, clock: Clock) -> None:
        self.key = key
        self._runner = runner
        self._clock = clock

    async def read(self, timeout_s: float) -> bytes | None:
        """See Register."""
        return (await self._read_cell(timeout_s)).value

    async def change(self, function: RegisterFunction, timeout_s: float) -> RegisterResult:
        """See Register."""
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
    """Who wants a lock."""

    token: bytes
    owner: str
    is_waiting: bool
    """Whether it stays in the line until it has the lock."""


class LockRegister(FileRegister):
    """A lock's register, with the notes beside it.

    Where `wanted` says for whom it is asked, a change is made only when that one's turn has come.
    """

    def __init__(
        self, key: bytes, runner: TransactionRunner, clock: Clock, clock_id: str, leases: FileLeaseTracker
    ) -> None:
        super().__init__(key, runner, clock)
        self._clock_id = clock_id
        self._leases = leases
        self.contender: Contender | None = None
        self.leaving_token: bytes | None = None
        """Who waits no longer, once the next change is made."""
        self.metadata = self._committed_metadata = LockMetadata(clock_id)
        """As they were when the register was last read or changed here."""

    def now_ms(self) -> int:
        """The moment, as notes have it. Rounded up: a lease must never seem older than it is."""
        return math.ceil(self._clock.monotonic_s() * 1000)

    async def read(self, timeout_s: float) -> bytes | None:
        """See Register."""
        cell = await self._read_cell(timeout_s)
        self.observe(cell)
        return cell.value

    def observe(self, cell: RegisterRow) -> None:
        """The file holds this."""
        self._learn(decode_metadata(cell.metadata, self._clock_id, self.now_ms()))

    async def change(self, function: RegisterFunction, timeout_s: float) -> RegisterResult:
        """See Register."""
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


# -- waiting -----------------------------------------------------------------------------------------------------------


class FileLockWaiter:
    """One wish for a lock, until it is granted, or given up."""

    def __init__(
        self,
        lock: RegisterLock,
        register: LockRegister,
        leases: LeaseTracker,
        request: LockRequest,
        wait_s: float,
        randomness: random.Random,
    ) -> None:
        self._lock = lock
        self._register = register
        self._leases = leases
        self._request = request
        self._wait_s = wait_s
        self._random = randomness
        self._started_s = leases.now_s
        register.contender = Contender(request.token, request.owner, wait_s > 0)

    async def acquire(self, timeout_s: float) -> LockGrant:
        """The grant. Raises LockHeld, RegisterError. timeout_s: for each step."""
        may_try_at_once = True
        while True:
            grant = await self._try_acquire(timeout_s)
            if grant is not None:
                return grant
            if may_try_at_once and self._is_ready():  # over, by what this try has learned of the lease
                may_try_at_once = False
                continue
            if self._remaining_s() <= 0:
                raise self._lock_held_error()
            await self._poll_until_ready(timeout_s)
            may_try_at_once = True

    async def cancel(self, timeout_s: float) -> None:
        """Leaves the line, and gives back what may have been granted. Raises RegisterError."""
        self._register.contender = None
        self._register.leaving_token = self._request.token
        await self._lock.release(self._request.token, timeout_s)

    async def _try_acquire(self, timeout_s: float) -> LockGrant | None:
        try:
            return await self._lock.acquire(self._request, timeout_s)
        except NotChanged as error:
            if isinstance(error.reason, FileBusy) and self._remaining_s() > 0:
                return None
            raise

    async def _poll_until_ready(self, timeout_s: float) -> None:
        while not self._is_ready() and (remaining_s := self._remaining_s()) > 0:
            await asyncio.sleep(min(self._pause_s(), remaining_s))
            try:
                await self._lock.read_state(timeout_s)
            except NotChanged as error:
                if not isinstance(error.reason, FileBusy):
                    raise
            if self._register.metadata.is_heartbeat_due(self._request.token, self._register.now_ms()):
                return

    def _is_ready(self) -> bool:
        """Whether a try made now would succeed, as far as was seen."""
        state = self._lock.state
        if state is None or self._register.metadata.position(self._request.token) > 0:
            return False
        return after_acquire(state, self._request, self._leases.expired_grants(self._lock.key), 0) is not None

    def _pause_s(self) -> float:
        position = self._register.metadata.position(self._request.token)
        growing_s = FIRST_PAUSE_S * (1 + position) + (self._leases.now_s - self._started_s) * PAUSE_GROWTH
        return min(growing_s, PAUSE_S_MAX if position == 0 else QUEUED_PAUSE_S_MAX) * self._random.uniform(0.5, 1.0)

    def _remaining_s(self) -> float:
        return self._started_s + self._wait_s - self._leases.now_s

    def _lock_held_error(self) -> Exception:
        state = self._lock.state
        queue = self._register.metadata.queue
        holders = [grant.owner for grant in state.grants] if state is not None else []
        owner = next(iter(holders), None) or next(
            (waiter.owner for waiter in queue if waiter.token != self._request.token), None
        )
        permits = state.permits if state is not None and state.grants else self._request.permits
        return lock_held(owner, permits, self._request.permits, self._leases.next_expiry_s(self._lock.key) or 0.0)
