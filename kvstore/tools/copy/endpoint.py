"""Side: the keys below a prefix of one store, read and written with patience for nodes that die.

Each write names the version that it replaces. So it may be sent again, and one that a paused node carries out late
does not undo a newer one.
"""

from __future__ import annotations

import asyncio
import re
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from math import inf
from time import monotonic
from typing import TypeVar

from kvstore import errors
from kvstore.api.limits import LIST_LIMIT_MAX, TTL_S_MIN
from kvstore.backends.halving import send_halving_if_too_large
from kvstore.backends.store import BatchResults, CallOptions, Store
from kvstore.cluster.runtime.backoff import BackoffSchedule
from kvstore.errors import KvstoreError
from kvstore.tools.copy.pairs import KeyPair, KeyState, Pages
from kvstore.values import Delete, Entry, Get, Put, Value

ATTEMPT_TIMEOUT_S = 20.0
BACKOFF = BackoffSchedule(first_s=0.2, max_s=0.2)
"""The pause between attempts is constant and has no jitter."""
TRANSIENT_ERRORS = (errors.Unavailable, errors.NoNodeReachable, errors.OutcomeUnknown, errors.ReadFailed)
REJECTIONS = (errors.BadRequest, errors.NotAllowed)
PROBE_REJECTIONS = (*REJECTIONS, errors.DiskFull)
PROBE_PREFIX = ".kvstore-copy-"
PROBE_TTL_S = 60
SAMPLE_KEYS = 100
EXPIRING_MAX = 200
"""Of one batch. Each may cost an engine a lease, and lasts longer by the time that it waits for that."""
is_probe = re.compile(re.escape(PROBE_PREFIX) + "[0-9a-f]{16}$").search
T = TypeVar("T")


class StoreEndpoint:
    """Of a store that is open. All of it raises KvstoreError."""

    def __init__(self, store: Store, prefix: str, timeout_s: float, on_retry: Callable[[Exception], None]) -> None:
        """patience_s: how long a step is tried. on_trouble is told why one is tried again."""
        self.store = store
        self.prefix = prefix
        self.timeout_s = timeout_s
        self._on_retry = on_retry
        self._options = CallOptions("strong", timeout_s=min(ATTEMPT_TIMEOUT_S, timeout_s))
        self._ttl_s_min = TTL_S_MIN
        """An engine tells its own when it refuses a shorter one."""

    async def sample_keys(self) -> set[tuple[str, str]]:
        """The first keys and their versions. It has no patience: a wrong address is told soon."""
        page = await self.store.page(self.prefix, None, SAMPLE_KEYS, CallOptions("strong"), with_values=False)
        return {(entry.key, entry.version) for entry in page.entries}

    async def is_same_as(self, target: StoreEndpoint) -> bool:
        """Whether both are one store, under any names. Where they look alike, a probe in the target decides."""
        before = await self.sample_keys()
        in_target = await target.sample_keys()
        after = await self.sample_keys()
        if before == after != in_target and not before & in_target:
            return False
        async with target.probe() as key:
            return await self._retry(partial(self.store.exists, key, self._options))

    @asynccontextmanager
    async def probe(self) -> AsyncIterator[str]:
        """A key of its own that is there meanwhile, and is never copied. It does not wait for room."""
        key = self.prefix + PROBE_PREFIX + secrets.token_hex(8)
        await self._retry(partial(self.store.write, Put(key, b"", ttl=PROBE_TTL_S), self._options), PROBE_REJECTIONS)
        try:
            yield key
        finally:
            await self._retry(partial(self.store.write, Delete(key), self._options), PROBE_REJECTIONS)

    async def count(self) -> int:
        """About how many keys it has: a strong count would cost as much as a pass."""
        total = 0
        after = None
        options = CallOptions("weak", timeout_s=ATTEMPT_TIMEOUT_S)
        while True:
            page_count, after = await self._retry(partial(self.store.count_page, self.prefix, after, options))
            total += page_count
            if after is None:
                return total

    async def pages(self) -> Pages:
        """All that it has. The next page is fetched while one is worked on."""
        next_page = asyncio.ensure_future(self._page(None))
        is_last = False
        try:
            while not is_last:
                items, after = await next_page
                if not (is_last := after is None):
                    next_page = asyncio.ensure_future(self._page(after))
                if items:
                    yield items
        finally:
            next_page.cancel()

    async def _page(self, after: str | None) -> tuple[list[KeyState], str | None]:
        fetch = partial(self.store.page, self.prefix, after, LIST_LIMIT_MAX, self._options, with_values=True)
        page = await self._retry(fetch)
        return [_item(entry) for entry in page.entries if not is_probe(entry.key)], page.next

    async def read(self, keys: Sequence[str]) -> dict[str, KeyState | None]:
        """What they hold: of as many as fit into one answer, and of one at least."""
        items: dict[str, KeyState | None] = {}

        async def attempt() -> None:
            results = await self.store.batch([Get(key) for key in keys], self._options)
            for key, result in zip(keys, results, strict=True):
                if isinstance(result, Value):
                    items[key] = _item(result)
                elif result is None or _is_invalid_key(result):
                    items[key] = None
            if not items:
                raise next(entry for entry in results if isinstance(entry, KvstoreError))

        await self._retry(attempt)
        return items

    async def write(self, pairs: Sequence[KeyPair]) -> dict[str, KvstoreError]:
        """Makes each key as it is wanted. Returns those that the store refuses, and why."""
        pending = {pair.key: pair for pair in pairs}
        refused: dict[str, KvstoreError] = {}

        async def attempt() -> None:
            batch = [*_next_batch(pending.values())]
            ttl_s_min = self._ttl_s_min
            results = await send_halving_if_too_large(self._send, [_operation(pair, ttl_s_min) for pair in batch])
            failed: list[KvstoreError] = []
            conflicts = []
            for pair, result in zip(batch, results, strict=True):
                if (shortest_s := _shortest_ttl_s(result)) > ttl_s_min:
                    self._ttl_s_min = shortest_s
                elif isinstance(result, REJECTIONS):
                    refused[pending.pop(pair.key).key] = result
                elif isinstance(result, errors.ConditionFailed):
                    conflicts.append(pair.key)
                elif isinstance(result, KvstoreError):
                    failed.append(result)
                else:
                    del pending[pair.key]
            if conflicts:
                await self._recheck_conflicts(conflicts, pending)
            if len(failed) == len(results):
                raise failed[0]

        while pending:
            await self._retry(attempt)
        return refused

    async def _recheck_conflicts(self, keys: list[str], pending: dict[str, KeyPair]) -> None:
        """As a rule a try whose answer was lost has done it. What somebody has just written is not deleted."""
        for key, found in (await self.read(keys)).items():
            pair = pending.pop(key)._replace(found=found)
            if pair.wanted and pair.difference:
                pending[key] = pair

    async def _send(self, operations: Sequence[Put | Delete]) -> BatchResults:
        """Send the operations as a batch. Send a single operation as a plain write, which has no JSON overhead."""
        if len(operations) > 1:
            return await self.store.batch(operations, self._options)
        try:
            return [await self.store.write(operations[0], self._options)]
        except KvstoreError as error:
            return [error]

    async def _retry(self, attempt: Callable[[], Awaitable[T]], final: tuple[type[Exception], ...] = ()) -> T:
        deadline_s = monotonic() + self.timeout_s
        pause_s = BACKOFF.first_s
        while True:
            try:
                return await attempt()
            except TRANSIENT_ERRORS as error:
                if monotonic() > deadline_s or error.code == "damaged" or isinstance(error, final):
                    raise
                self._on_retry(error)
            await asyncio.sleep(pause_s)
            pause_s = BACKOFF.next_delay_s(pause_s)


def _next_batch(pairs: Iterable[KeyPair]) -> Iterator[KeyPair]:
    expiring = 0
    for pair in pairs:
        expiring += pair.has_ttl
        if expiring > EXPIRING_MAX:
            return
        yield pair


def _is_invalid_key(result: object) -> bool:
    """Of a read: the store can't have such a key."""
    return isinstance(result, errors.BadRequest) and not isinstance(result, errors.TooLarge)


def _shortest_ttl_s(result: object) -> float:
    """Of a write that was refused for a shorter one; else 0."""
    fields = result.fields if isinstance(result, KvstoreError) else {}
    return fields.get("limit", 0) if fields.get("feature") == "ttl" else 0


def _item(entry: Entry | Value) -> KeyState:
    expires_s = inf if entry.expires_in is None else monotonic() + entry.expires_in
    return KeyState(entry.key, entry.value or b"", entry.content_type, expires_s, entry.version)


def _operation(pair: KeyPair, ttl_s_min: float) -> Put | Delete:
    key, wanted, found = pair
    version = found.version if found else None
    if wanted is None:
        return Delete(key, version)
    ttl_s = None if wanted.expires_s == inf else max(ttl_s_min, round(wanted.expires_s - monotonic(), 1))
    return Put(key, wanted.value, version, ttl=ttl_s, content_type=wanted.content_type)
