"""Locks on an engine. They use the same lock state as a cluster (cluster/model/locks/state.py), with engine leases.

Each holder and each waiter has a claim, which is a key next to the lock's state that is attached to a lease. A grant
has ended when its claim is gone. The claims without a grant form the queue, in the order of their revisions, and only
the first waiter in the queue may take the lock.
"""

import asyncio
from collections import deque
from collections.abc import Collection, Iterable
from contextlib import aclosing, suppress
from functools import partial
from itertools import groupby, takewhile

import msgspec

from kvstore.api.failures.error_mapping import lock_held_error
from kvstore.api.failures.outages import WRITE_OUTAGES
from kvstore.backends.engines import layout
from kvstore.backends.engines.calls import BACKOFF, EngineCall, map_concurrently
from kvstore.backends.engines.engine import Cell, Write
from kvstore.backends.engines.layout import StoredLock
from kvstore.backends.engines.reads import scan_all
from kvstore.backends.engines.server_clock import wall_ms
from kvstore.backends.forgetting import state_to_store
from kvstore.backends.local_ops import describe_lock
from kvstore.cluster.model.locks.outcomes import BreakResult
from kvstore.cluster.model.locks.state import LockGrant, LockRequest, LockState, after_acquire, after_break
from kvstore.errors import KvstoreError, LockHeld, NoNodeReachable
from kvstore.process.unpatched import monotonic
from kvstore.scheduling import timers
from kvstore.values import LockInfo

WAITER_LEASE_S = 4.0
"""The lease duration of a waiter's key in a lock's queue, which is how long a dead waiter can block the queue."""
WAITER_RENEW_S = 1.0
"""The interval at which a client that waits for a lock renews its lease and rereads the keys that it waits for."""
LEASES_MAX = 32
"""The maximum number of leases that a cancelled lock request revokes. Its older leases have no keys, and expire."""
UNINDEXED_KEYS_MAX = 256
"""A listing reads up to this many keys of locks without the index, which would cost more requests than it saves."""
HOLDS = b'"holds"'
"""The value of a client's key under a lock while the client holds the lock."""
WAITS = b'"waits"'
"""The value of a client's key under a lock while the client waits in the queue."""


class TokenFloor:
    """A client's copy of the lowest fencing token that it may grant. Each grant checks that the copy is current."""

    def __init__(self) -> None:
        self._cached: tuple[int, int] | None = None

    async def read(self, call: EngineCall) -> tuple[int, int]:
        """Return the floor and the revision of its key."""
        if self._cached is None:
            cell = await call.read_cell(layout.RETIRED)
            self._cached = layout.retired(cell).below, cell.revision if cell else 0
        return self._cached

    def invalidate(self) -> None:
        self._cached = None


class LockSnapshot:
    """The state, the holders and the queue of one lock, decoded from its keys at one revision."""

    def __init__(self, name: str, cells: Iterable[Cell]) -> None:
        self.name = name
        self.claims = {cell.key: cell for cell in cells}
        state_cell = self.claims.pop(layout.lock_key(name), None)
        self.state = layout.decode(state_cell, StoredLock) if state_cell else StoredLock(is_indexed=True)
        self.revision = state_cell.revision if state_cell else 0
        grants = {layout.lock_key(name, grant.token): grant for grant in self.state.grants}
        holding = {key for key, claim in self.claims.items() if claim.value == HOLDS}
        self.held = {key: grant for key, grant in grants.items() if key in holding}
        self.ended_grants = [grant.identity for key, grant in grants.items() if key not in holding]
        self.queue = sorted(self.claims.keys() - self.held.keys(), key=lambda key: self.claims[key].revision)

    async def info(self, call: EngineCall) -> LockInfo:
        """Describe the lock, which must have a holder. The remaining time of each lease comes from the engine."""
        leases = {grant: self.claims[key].lease for key, grant in self.held.items()}
        left_s = await map_concurrently(partial(call.retry, call.engine.left_s), leases.values())
        holders = {grant: left_s[lease] for grant, lease in leases.items()}
        return describe_lock(self.name, self.state, holders, len(self.queue))


async def list_held_locks(call: EngineCall, prefix: bytes) -> list[LockInfo]:
    """Return all held locks whose engine keys start with `prefix`, sorted by name."""
    locks = await _read_possibly_held(call, prefix)
    infos = await map_concurrently(lambda lock: lock.info(call), [lock for lock in locks if lock.held])
    return sorted(infos.values(), key=lambda info: info.name)


async def _read_possibly_held(call: EngineCall, prefix: bytes) -> Iterable[LockSnapshot]:
    """Read the locks in the index. Read all locks if they are few, or if one of the first is not indexed."""
    first, end = layout.key_range(prefix)
    page = await call.retry(call.engine.scan, first, end, UNINDEXED_KEYS_MAX)
    if page.next is None:
        return _snapshots(page.cells)
    if not all(lock.state.is_indexed for lock in _snapshots(page.cells)):
        return _snapshots((await call.retry(scan_all, call.engine, first, end)).cells)
    index = await call.retry(scan_all, call.engine, *layout.key_range(layout.held_key(prefix)))
    return (await map_concurrently(partial(_read_lock, call), {*map(layout.lock_name, index.cells)})).values()


def _snapshots(cells: Iterable[Cell]) -> list[LockSnapshot]:
    return [LockSnapshot(name, own) for name, own in groupby(cells, layout.lock_name)]


async def _read_lock(call: EngineCall, name: str) -> LockSnapshot:
    found = await call.retry(scan_all, call.engine, *layout.key_range(layout.lock_key(name)))
    return LockSnapshot(name, found.cells)


def _encode(state: LockState, floor: int, *, is_indexed: bool) -> bytes:
    state = state_to_store(state, floor)
    return msgspec.json.encode(StoredLock(state.fence, state.permits, state.grants, state.recent, is_indexed))


async def break_lock(call: EngineCall, name: str, fences: Collection[int]) -> BreakResult:
    """Remove the holders that have these fencing tokens, and raise the lock's fencing token if there were any.

    One commit writes the state and deletes the holders' claims, which wakes the waiters. The leases expire unused.
    """
    state_key = layout.lock_key(name)
    broken: dict[bytes, LockGrant] = {}
    with call.writing():
        while True:
            lock = await _read_lock(call, name)
            floor, _ = await TokenFloor().read(call)
            targets = {key: grant for key, grant in lock.held.items() if grant.fence in fences}
            remaining = [grant for key, grant in lock.held.items() if key not in targets]
            broken |= targets
            state = after_break(lock.state, [grant.fence for grant in targets.values()], max(wall_ms(), floor))
            if state is None:
                return BreakResult.of(lock.state.fence, broken.values(), remaining)
            expected = {state_key: lock.revision} | {key: lock.claims[key].revision for key in targets}
            value = _encode(state, floor, is_indexed=lock.state.is_indexed)
            writes = [Write(state_key, value), *(Write(key, None) for key in targets)]
            if await call.commit(expected, writes) is not None:
                return BreakResult.of(state.fence, broken.values(), remaining)


class EngineLockWaiter:
    """One request for a lock on an engine, from the first attempt until the lock is granted or the request ends."""

    def __init__(
        self, call: EngineCall, floor: TokenFloor, name: str, request: LockRequest, wait_s: float, *, was_reached: bool
    ) -> None:
        self.was_reached = was_reached
        """True if the engine is known to exist at its address. Only then does the wait continue through an outage."""
        self._call = call
        self._engine = call.engine
        self._floor = floor
        self._name = name
        self._request = request
        self._deadline_s = monotonic() + wait_s
        self._state_key = layout.lock_key(name)
        self._claim_key = layout.lock_key(name, request.token)
        self._leases: deque[int] = deque(maxlen=LEASES_MAX)
        self._last_revision = 0
        """The engine's revision when the lock was last read."""

    async def acquire(self) -> LockGrant:
        """Wait for the lock and return the grant. Raise LockHeld when the waiting time is used up.

        The caller must call cancel() after any exception.
        """
        with self._call.writing():
            while True:
                try:
                    if (outcome := await self._step()) is not None:
                        break
                except WRITE_OUTAGES as error:
                    self.was_reached |= not isinstance(error, NoNodeReachable)
                    if not self.was_reached or self._remaining_s <= 0:
                        raise
                    await timers.sleep(BACKOFF.max_s)
                    self._call.reset_deadline()
        if isinstance(outcome, LockHeld):
            raise outcome
        return outcome

    async def cancel(self, call: EngineCall) -> None:
        """Withdraw a lock request by revoking its leases.

        This deletes the request's key from the lock's holders or queue, and makes its commits that are still in flight
        fail. It takes a new `call`, because it may run on a later event loop than the request.
        """
        await map_concurrently(partial(call.retry, call.engine.revoke), self._leases)

    @property
    def _remaining_s(self) -> float:
        return self._deadline_s - monotonic()

    async def _step(self) -> LockGrant | LockHeld | None:
        """Read the lock, and then take it, join its queue, or wait for a change. Return None if the wait continues."""
        found = await self._call.retry(scan_all, self._engine, *layout.key_range(self._state_key))
        lock = LockSnapshot(self._name, found.cells)
        self._last_revision = found.revision
        self.was_reached = True
        if self._claim_key in lock.held:  # An earlier commit succeeded, but its response was lost.
            return lock.held[self._claim_key]
        ahead = [*takewhile(self._claim_key.__ne__, lock.queue)]
        floor, floor_revision = await self._floor.read(self._call)
        if not ahead and (state := after_acquire(lock.state, self._request, lock.ended_grants, max(wall_ms(), floor))):
            return state.grants[-1] if await self._take(lock, state, floor, floor_revision) else None
        if self._remaining_s <= 0:
            return await self._lock_held_error(lock)
        if self._claim_key in lock.claims:
            awaited = [lock.claims[key] for key in ahead[-1:] or lock.held]
            await self._wait_for_change(lock.claims[self._claim_key], awaited)
        else:
            lease = await self._new_lease(WAITER_LEASE_S)
            await self._call.commit({self._claim_key: 0}, [Write(self._claim_key, WAITS, lease)])
        return None

    async def _take(self, lock: LockSnapshot, state: LockState, floor: int, floor_revision: int) -> bool:
        """Commit a state that grants this request. Return False if the lock or the floor has changed."""
        lease = await self._new_lease(self._request.ttl_ms / 1000)
        claim = lock.claims.get(self._claim_key)
        expected = {
            self._claim_key: claim.revision if claim else 0,
            self._state_key: lock.revision,
            layout.RETIRED: floor_revision,
        }
        writes = [
            Write(self._claim_key, HOLDS, lease),
            Write(layout.held_key(self._claim_key), b"", lease),
            Write(self._state_key, _encode(state, floor, is_indexed=True)),
        ]
        revision = None
        try:
            revision = await self._call.commit(expected, writes)
        finally:
            if revision is None:
                self._floor.invalidate()
        return revision is not None

    async def _new_lease(self, ttl_s: float) -> int:
        lease = await self._call.retry(self._engine.lease, ttl_s)
        self._leases.append(lease.id)
        return lease.id

    async def _lock_held_error(self, lock: LockSnapshot) -> LockHeld:
        permits = self._request.permits
        if not lock.held:
            return lock_held_error(None, permits, permits, 0)
        info = await lock.info(self._call)
        retry_after_s = min(holder.expires_in or 0 for holder in info.holders)
        return lock_held_error(info.holder, info.permits, permits, retry_after_s)

    async def _wait_for_change(self, own: Cell, awaited: list[Cell]) -> None:
        """Keep this waiter's claim alive until it or an awaited claim changes, or until the waiting time is used up.

        Only these claims are watched, so the length of the queue does not matter. They are also read at each renewal,
        in case the watch has failed.
        """
        revisions = {claim.key: claim.revision for claim in (own, *awaited)}
        awaited_keys = {claim.key for claim in awaited}
        has_changed = asyncio.Event()
        watch: asyncio.Task[None] | None = None
        try:
            while await self._call.retry(self._engine.renew, own.lease):
                if watch is None or watch.done():
                    watch = asyncio.get_running_loop().create_task(self._watch(awaited_keys, has_changed))
                with suppress(TimeoutError):
                    async with timers.timeout(min(WAITER_RENEW_S, self._remaining_s)):
                        await has_changed.wait()
                self._call.reset_deadline()
                if has_changed.is_set() or self._remaining_s <= 0:
                    return
                found = await self._call.retry(self._engine.read, [*revisions])
                if {cell.key: cell.revision for cell in found.cells} != revisions:
                    return
                self._last_revision = found.revision
        finally:
            if watch is not None:
                watch.cancel()
                await asyncio.wait([watch])

    async def _watch(self, keys: set[bytes], has_changed: asyncio.Event) -> None:
        with suppress(KvstoreError):
            async with aclosing(self._engine.changes(min(keys), max(keys) + b"\0", self._last_revision)) as stream:
                async for changes in stream:
                    if any(change.key in keys for change in changes):
                        has_changed.set()
