"""A node's copy of a prefix, with which all the mirrors that reconnect to it compare their own.

The cache works like a mirror: it starts a watch, lists the prefix, and keeps the highest version of each key. After a
progress request, it is therefore as good as a strong listing. It exists only while mirrors are reconnecting.
"""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count
from math import inf
from typing import Any, NamedTuple, Protocol

from msgspec import Struct
from msgspec.structs import replace

from kvstore.cluster.coordination.reading.listing import ListFunction
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.key_digests import BUCKETS, bucket_of, fingerprint_of
from kvstore.cluster.model.requests import ListOk, ListRequest
from kvstore.cluster.runtime.tasks import poll_until, set_result_once
from kvstore.cluster.watching.events import CountingSubscriber, WatchedIntent, WatchEvent, WatchUnavailable
from kvstore.cluster.watching.feed import NO_QUORUM
from kvstore.cluster.watching.peer_requests import READ_TIMEOUT_S, WatchRequester
from kvstore.cluster.watching.prefix_scan import PAGE_KEYS, TIMEOUT_S
from kvstore.cluster.watching.progress import OnProgress
from kvstore.storage.ballot import version_text
from kvstore.storage.live_row import LiveRow
from kvstore.storage.ranges import KeyRange
from kvstore.storage.record import Record

BYTES_MAX = 128 << 20
"""The limit on the memory of a node's caches. It holds eight mirrors of the default maximum size."""
BYTES_PER_KEY = 300
"""The memory that a cached key or tombstone takes, apart from its name and its value."""
BYTES_PER_CACHE = 32 << 10
"""The memory of an empty cache with its watch."""
ROWS_PER_STEP = 500
"""Hashing this many keys blocks the event loop for a few milliseconds."""
IDLE_S = 10.0
"""An unused cache is dropped after this long. The mirrors of a failed node reconnect within a few seconds."""
WAIT_S = 0.75
"""How long a request waits for the listing, and for expiries. With a progress round, that stays below the four seconds
after which a client gives up on a silent node.
"""


class CacheLoading(Exception):
    """The node is still reading the prefix, so the client should ask again."""


class CacheDeclined(Exception):
    """The prefix does not fit in memory, or its values expire faster than they are removed. The client must list it."""


class CacheScope(NamedTuple):
    prefix: bytes
    ranges: tuple[KeyRange, ...]
    """The parts of the prefix that the client may read. No digest reveals anything about other keys."""
    restore_state: int
    """Changes with each restore, after which the highest version of a key need not be its latest."""


class CachedKey(Struct, frozen=True, gc=False):
    version: int
    value: bytes | None
    fingerprint: int
    """The fingerprint of the value, or 0 for a tombstone."""


class _Watch(Protocol):
    def expired_until_ms(self) -> int: ...

    def close(self) -> None: ...


class PrefixCache:
    wants_values = True

    def __init__(self, scope: CacheScope, reserve: Callable[[int], bool]) -> None:
        self.scope = scope
        self._reserve = reserve
        self.buckets: dict[int, dict[bytes, CachedKey]] = {}
        self.digests = [0] * BUCKETS
        self.expiries_ms: dict[bytes, int] = {}
        self._bytes = 0
        self.end_reason: str | None = None
        self.ended: asyncio.Future[Any] = asyncio.Future()
        self.is_too_large = False

    async def add_rows(self, rows: list[LiveRow]) -> None:
        for start in range(0, len(rows), ROWS_PER_STEP):
            await asyncio.sleep(0)
            for row in rows[start : start + ROWS_PER_STEP]:
                self._store(row.key, row)

    def on_event(self, event: WatchEvent) -> None:
        if any(event.key in keys for keys in self.scope.ranges):
            self._store(event.key, event.record)

    def _store(self, key: bytes, state: LiveRow | Record) -> None:
        if self.end_reason is not None:
            return
        suffix, version, value = key[len(self.scope.prefix) :], state.version, state.value
        number = bucket_of(suffix)
        bucket = self.buckets.setdefault(number, {})
        old = bucket.get(key)
        if old is not None and (version, value is None) <= (old.version, old.value is None):
            return
        growth = len(value or b"") + (BYTES_PER_KEY + len(key) if old is None else -len(old.value or b""))
        if not self._reserve(growth):
            self.is_too_large = True
            self.end("the prefix does not fit in memory")
            return
        self._bytes += growth
        fingerprint = 0 if value is None else fingerprint_of(suffix, version_text(version), value)
        bucket[key] = CachedKey(version, value, fingerprint)
        self.digests[number] ^= fingerprint ^ (0 if old is None else old.fingerprint)
        if value is not None and state.expires_at_ms:
            self.expiries_ms[key] = state.expires_at_ms
        else:
            self.expiries_ms.pop(key, None)

    def on_intent(self, intent: WatchedIntent) -> None:
        pass

    def event_count(self) -> int | None:
        return 0 if self.end_reason is None else None

    def end(self, reason: str) -> None:
        self.end_reason = self.end_reason or reason
        set_result_once(self.ended, None)
        self._reserve(-self._bytes)
        self.buckets, self.expiries_ms, self._bytes = {}, {}, 0

    def reset(self, reason: str) -> None:
        self.end(reason)

    def require_running(self) -> None:
        if self.end_reason is not None:
            raise CacheDeclined if self.is_too_large else WatchUnavailable(self.end_reason)


class _Slot(Struct):
    cache: PrefixCache
    watch_id: str
    loading: asyncio.Future[_Watch | None]
    """Gets the cache's watch once the prefix is listed, or None if that has failed."""
    used_s: float = inf


class PrefixCaches:
    """Loads, shares and drops the caches of one node."""

    def __init__(
        self,
        requester: WatchRequester,
        list_page: ListFunction,
        subscribe: Callable[[bytes, str, CountingSubscriber, float], Awaitable[_Watch]],
        request_progress: Callable[[int, list[str], OnProgress], None],
    ) -> None:
        self._requester = requester
        self._list_page = list_page
        self._subscribe = subscribe
        self._request_progress = request_progress
        self._slots: dict[CacheScope, _Slot] = {}
        self._numbers = count()
        self._bytes = 0

    async def current(self, scope: CacheScope) -> PrefixCache:
        """Return a cache with every strong write that was acknowledged before this call. Use it without waiting.

        Raises CacheLoading, CacheDeclined or WatchUnavailable.
        """
        slot = self._slots.get(scope)
        if slot is None or (slot.cache.end_reason is not None and not slot.cache.is_too_large):
            slot = self._open(scope)
        cache = slot.cache
        cache.require_running()
        slot.used_s = self._requester.now_s()
        await asyncio.wait([slot.loading], timeout=WAIT_S)
        cache.require_running()
        if not slot.loading.done() or (watch := slot.loading.result()) is None:
            raise CacheLoading
        await self._wait_for_expiries(cache, watch)
        is_current = await self._catch_up(slot)
        cache.require_running()
        if not is_current:
            raise WatchUnavailable(NO_QUORUM)
        return cache

    async def _wait_for_expiries(self, cache: PrefixCache, watch: _Watch) -> None:
        """Wait for the tombstones of expired values. A listing may have skipped them, and they must not come back."""
        now_ms = self._requester.now_ms()
        if min(cache.expiries_ms.values(), default=inf) <= now_ms:
            await poll_until(lambda: watch.expired_until_ms() > now_ms, WAIT_S)
            if watch.expired_until_ms() <= now_ms:
                raise CacheDeclined

    async def _catch_up(self, slot: _Slot) -> bool:
        counts: asyncio.Future[list[int | None]] = asyncio.Future()
        self._request_progress(self._requester.services.node_id, [slot.watch_id], counts.set_result)
        await asyncio.wait([counts, slot.cache.ended], return_when=asyncio.FIRST_COMPLETED)
        return counts.done() and None not in counts.result()

    def _reserve(self, size: int) -> bool:
        if fits := self._bytes + size <= BYTES_MAX:
            self._bytes += size
        return fits

    def _open(self, scope: CacheScope) -> _Slot:
        if not self._reserve(BYTES_PER_CACHE):
            raise CacheDeclined
        cache = PrefixCache(scope, self._reserve)
        slot = self._slots[scope] = _Slot(cache, f"cache-{next(self._numbers)}", asyncio.Future())
        self._requester.services.tasks.spawn(self._maintain(slot), "cache a mirrored prefix")
        return slot

    async def _maintain(self, slot: _Slot) -> None:
        cache, now_s = slot.cache, self._requester.now_s
        watch = None
        try:
            watch = await self._subscribe(cache.scope.prefix, slot.watch_id, cache, READ_TIMEOUT_S)
            for keys in cache.scope.ranges:
                await self._load(cache, keys)
            slot.loading.set_result(watch)
            await poll_until(lambda: now_s() > slot.used_s + IDLE_S, inf, IDLE_S / 10)
        except WatchUnavailable as error:
            cache.end(str(error))
        finally:
            cache.end("the node has dropped its copy of the prefix")
            self._reserve(-BYTES_PER_CACHE)
            if not slot.loading.done():
                slot.loading.set_result(None)
            if self._slots.get(cache.scope) is slot:
                del self._slots[cache.scope]
            if watch is not None:
                watch.close()

    async def _load(self, cache: PrefixCache, keys: KeyRange) -> None:
        needed = self._requester.services.topology().majority
        request = ListRequest(
            cache.scope.prefix, None, PAGE_KEYS, True, Level.STRONG, needed, TIMEOUT_S, keys.start, keys.end
        )
        rows: list[LiveRow] = []
        while cache.end_reason is None:
            page, _ = await asyncio.gather(self._list_page(request), cache.add_rows(rows))
            if not isinstance(page, ListOk):
                raise WatchUnavailable(NO_QUORUM)
            rows = page.entries
            if page.next_after is None:
                break
            request = replace(request, after=page.next_after)
        await cache.add_rows(rows)
