"""Locks on an engine: the cluster's own state of a lock (cluster/model/locks/state.py), with the engine's leases.

Whoever holds a lock or waits for it has a place: a key beside the state, bound to a lease. A grant whose place is gone
is over. Places without a grant are the line, in the order of their revisions, and only the first may take the lock.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Iterable
from contextlib import aclosing, suppress
from itertools import groupby, takewhile

import msgspec

from kvstore.api.error_mapping import lock_held
from kvstore.backends.engines import layout
from kvstore.backends.engines.calls import PASSING, PAUSE_S_MAX, Call, each
from kvstore.backends.engines.engine import Cell, Write
from kvstore.backends.engines.reads import wall_ms, whole
from kvstore.cluster.model.locks.state import Grant, LockState, Wish, acquired
from kvstore.errors import KvstoreError, LockHeld, NoNodeReachable
from kvstore.values import Holder, LockInfo

PLACE_S = 4.0
"""The lease of one who waits: so long a dead one holds up the line."""
LOOK_S = 1.0
"""How often that is renewed."""
LEASES_MAX = 32
"""How many of its latest leases a waiter revokes when it gives up. Older ones carry no key, and expire."""
HOLDS = b'"holds"'
WAITS = b'"waits"'


class Standing:
    """A lock at one revision."""

    def __init__(self, name: str, cells: Iterable[Cell]) -> None:
        self.name = name
        self.places = {cell.key: cell for cell in cells}
        kept = self.places.pop(layout.lock_key(name), None)
        self.state, self.revision = (layout.decoded(kept, LockState), kept.revision) if kept else (LockState(), 0)
        grants = {layout.lock_key(name, grant.token): grant for grant in self.state.grants}
        holding = {key for key, place in self.places.items() if place.value == HOLDS}
        self.held = {key: grant for key, grant in grants.items() if key in holding}
        self.over = [grant.identity for key, grant in grants.items() if key not in holding]
        self.line = sorted(self.places.keys() - self.held.keys(), key=lambda key: self.places[key].revision)

    async def info(self, call: Call) -> LockInfo:
        """Of one that is held."""
        left_s = await each(lambda key: call.ask(call.engine.left_s, self.places[key].lease), self.held)
        holders = tuple(Holder(one.owner, one.fence, one.ttl_ms / 1000, left_s[key]) for key, one in self.held.items())
        first = holders[0]
        state = self.state
        return LockInfo(
            self.name, first.owner, state.fence, first.ttl, first.expires_in, len(self.line), state.permits, holders
        )


async def held_below(call: Call, prefix: bytes) -> list[LockInfo]:
    """The locks that somebody holds, of those whose keys begin so."""
    found = await call.ask(whole, call.engine, *layout.span(prefix))
    locks = [Standing(name, cells) for name, cells in groupby(found.cells, layout.name_of_lock)]
    infos = await each(lambda lock: lock.info(call), [lock for lock in locks if lock.held])
    return sorted(infos.values(), key=lambda info: info.name)


class Wait:
    """One wish for a lock, until it is granted or given up."""

    def __init__(self, call: Call, name: str, wish: Wish, wait_s: float, *, was_reached: bool) -> None:
        self.was_reached = was_reached
        """Whether the engine is known to exist at its address. Only then does the wait go on through an outage."""
        self._call = call
        self._engine = call.engine
        self._name = name
        self._wish = wish
        self._end_s = time.monotonic() + wait_s
        self._state_key = layout.lock_key(name)
        self._place = layout.lock_key(name, wish.token)
        self._leases: deque[int] = deque(maxlen=LEASES_MAX)
        self._seen = 0
        """The revision of the last look."""
        self._changed: asyncio.Queue[bytes] = asyncio.Queue()
        self._watching: asyncio.Task[None] | None = None

    async def granted(self) -> Grant:
        """Raises LockHeld when the wait is over, and other KvstoreErrors. give_up() is to follow any of them."""
        try:
            with self._call.writing():
                while True:
                    try:
                        if (outcome := await self._step()) is not None:
                            break
                    except PASSING as error:
                        self.was_reached |= not isinstance(error, NoNodeReachable)
                        if not self.was_reached or self._left_s <= 0:
                            raise
                        await asyncio.sleep(PAUSE_S_MAX)
                        self._call.begin()
        finally:
            if self._watching is not None:
                self._watching.cancel()
                await asyncio.wait([self._watching])
        if isinstance(outcome, LockHeld):
            raise outcome
        return outcome

    async def give_up(self) -> None:
        """Without their leases, its place is gone, and commits that are still on their way fail."""
        self._call.begin()
        with suppress(KvstoreError):  # they end by themselves, only later
            await each(lambda lease: self._call.ask(self._engine.revoke, lease), self._leases)

    @property
    def _left_s(self) -> float:
        return self._end_s - time.monotonic()

    async def _step(self) -> Grant | LockHeld | None:
        """Looks at the lock, and does what is next."""
        found = await self._call.ask(whole, self._engine, *layout.span(self._state_key))
        lock = Standing(self._name, found.cells)
        self._seen = found.revision
        self.was_reached = True
        if self._place in lock.held:  # by a commit whose answer was lost
            return lock.held[self._place]
        ahead = [*takewhile(self._place.__ne__, lock.line)]
        if not ahead and (state := acquired(lock.state, self._wish, lock.over, wall_ms())):
            return state.grants[-1] if await self._commit(lock, self._wish.ttl_ms / 1000, state) else None
        if self._left_s <= 0:
            return await self._refusal(lock)
        if self._place in lock.places:
            await self._call.ask(self._engine.renew, lock.places[self._place].lease)
            await self._until_changed(ahead[-1:] or [*lock.held])
        else:
            await self._commit(lock, PLACE_S, None)
        return None

    async def _commit(self, lock: Standing, ttl_s: float, state: LockState | None) -> bool:
        """Its place under a new lease, and the lock's state where one is given."""
        lease = await self._call.ask(self._engine.lease, ttl_s)
        self._leases.append(lease.id)
        place = lock.places.get(self._place)
        expected = {self._place: place.revision if place else 0}
        writes = [Write(self._place, WAITS if state is None else HOLDS, lease.id)]
        if state is not None:
            expected[self._state_key] = lock.revision
            writes.append(Write(self._state_key, msgspec.json.encode(state)))
        return await self._call.commit(expected, writes) is not None

    async def _refusal(self, lock: Standing) -> LockHeld:
        permits = self._wish.permits
        if not lock.held:
            return lock_held(None, permits, permits, 0)
        info = await lock.info(self._call)
        return lock_held(info.holder, info.permits, permits, min(one.expires_in or 0 for one in info.holders))

    async def _until_changed(self, places: list[bytes]) -> None:
        """Or until it is time to look anyway: a watch that fails only makes the wait longer."""
        if self._watching is None or self._watching.done():
            self._watching = asyncio.get_running_loop().create_task(self._watch())
        with suppress(TimeoutError):
            async with asyncio.timeout(min(LOOK_S, self._left_s)):
                while await self._changed.get() not in places:
                    pass
        self._call.begin()

    async def _watch(self) -> None:
        with suppress(KvstoreError):
            async with aclosing(self._engine.changes(*layout.span(self._state_key), self._seen)) as stream:
                async for some in stream:
                    for change in some:
                        self._changed.put_nowait(change.key)
