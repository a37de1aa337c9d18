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
from kvstore.tools.copy.pairs import Item, Pages, Pair
from kvstore.values import Delete, Entry, Get, Put, Value

TRY_S = 20.0
BACKOFF = BackoffSchedule(first_s=0.2, max_s=0.2)
"""The pause between attempts is constant and has no jitter."""
MAY_PASS = (errors.Unavailable, errors.NoNodeReachable, errors.OutcomeUnknown, errors.ReadFailed)
REFUSALS = (errors.BadRequest, errors.NotAllowed)
NO_PROBE = (*REFUSALS, errors.DiskFull)
PROBE = ".kvstore-copy-"
PROBE_TTL_S = 60
GLANCE_KEYS = 100
EXPIRING_MAX = 200
"""Of one batch. Each may cost an engine a lease, and lasts longer by the time that it waits for that."""
is_probe = re.compile(re.escape(PROBE) + "[0-9a-f]{16}$").search
T = TypeVar("T")


class Side:
    """Of a store that is open. All of it raises KvstoreError."""

    def __init__(self, store: Store, prefix: str, patience_s: float, on_trouble: Callable[[Exception], None]) -> None:
        """patience_s: how long a step is tried. on_trouble is told why one is tried again."""
        self.store = store
        self.prefix = prefix
        self.patience_s = patience_s
        self._on_trouble = on_trouble
        self._terms = CallOptions("strong", timeout_s=min(TRY_S, patience_s))
        self._ttl_s_min = TTL_S_MIN
        """An engine tells its own when it refuses a shorter one."""

    async def glance(self) -> set[tuple[str, str]]:
        """The first keys and their versions. It has no patience: a wrong address is told soon."""
        page = await self.store.page(self.prefix, None, GLANCE_KEYS, CallOptions("strong"), with_values=False)
        return {(one.key, one.version) for one in page.entries}

    async def is_same_as(self, target: Side) -> bool:
        """Whether both are one store, under any names. Where they look alike, a probe in the target decides."""
        before = await self.glance()
        there = await target.glance()
        after = await self.glance()
        if before == after != there and not before & there:
            return False
        async with target.probe() as key:
            return await self._patiently(partial(self.store.exists, key, self._terms))

    @asynccontextmanager
    async def probe(self) -> AsyncIterator[str]:
        """A key of its own that is there meanwhile, and is never copied. It does not wait for room."""
        key = self.prefix + PROBE + secrets.token_hex(8)
        await self._patiently(partial(self.store.write, Put(key, b"", ttl=PROBE_TTL_S), self._terms), NO_PROBE)
        try:
            yield key
        finally:
            await self._patiently(partial(self.store.write, Delete(key), self._terms), NO_PROBE)

    async def count(self) -> int:
        """About how many keys it has: a strong count would cost as much as a pass."""
        total = 0
        after = None
        terms = CallOptions("weak", timeout_s=TRY_S)
        while True:
            some, after = await self._patiently(partial(self.store.count_page, self.prefix, after, terms))
            total += some
            if after is None:
                return total

    async def pages(self) -> Pages:
        """All that it has. The next page is fetched while one is worked on."""
        coming = asyncio.ensure_future(self._page(None))
        is_last = False
        try:
            while not is_last:
                items, after = await coming
                if not (is_last := after is None):
                    coming = asyncio.ensure_future(self._page(after))
                if items:
                    yield items
        finally:
            coming.cancel()

    async def _page(self, after: str | None) -> tuple[list[Item], str | None]:
        ask = partial(self.store.page, self.prefix, after, LIST_LIMIT_MAX, self._terms, with_values=True)
        page = await self._patiently(ask)
        return [_item(one) for one in page.entries if not is_probe(one.key)], page.next

    async def read(self, keys: Sequence[str]) -> dict[str, Item | None]:
        """What they hold: of as many as fit into one answer, and of one at least."""
        held: dict[str, Item | None] = {}

        async def attempt() -> None:
            results = await self.store.batch([Get(key) for key in keys], self._terms)
            for key, result in zip(keys, results, strict=True):
                if isinstance(result, Value):
                    held[key] = _item(result)
                elif result is None or _is_no_key(result):
                    held[key] = None
            if not held:
                raise next(one for one in results if isinstance(one, KvstoreError))

        await self._patiently(attempt)
        return held

    async def write(self, pairs: Sequence[Pair]) -> dict[str, KvstoreError]:
        """Makes each key as it is wanted. Returns those that the store refuses, and why."""
        left = {pair.key: pair for pair in pairs}
        refused: dict[str, KvstoreError] = {}

        async def attempt() -> None:
            some = [*_next_batch(left.values())]
            ttl_s_min = self._ttl_s_min
            results = await send_halving_if_too_large(self._send, [_operation(pair, ttl_s_min) for pair in some])
            failed: list[KvstoreError] = []
            overtaken = []
            for pair, result in zip(some, results, strict=True):
                if (shortest_s := _shortest_ttl_s(result)) > ttl_s_min:
                    self._ttl_s_min = shortest_s
                elif isinstance(result, REFUSALS):
                    refused[left.pop(pair.key).key] = result
                elif isinstance(result, errors.ConditionFailed):
                    overtaken.append(pair.key)
                elif isinstance(result, KvstoreError):
                    failed.append(result)
                else:
                    del left[pair.key]
            if overtaken:
                await self._look_again(overtaken, left)
            if len(failed) == len(results):
                raise failed[0]

        while left:
            await self._patiently(attempt)
        return refused

    async def _look_again(self, keys: list[str], left: dict[str, Pair]) -> None:
        """As a rule a try whose answer was lost has done it. What somebody has just written is not deleted."""
        for key, found in (await self.read(keys)).items():
            pair = left.pop(key)._replace(found=found)
            if pair.wanted and pair.difference:
                left[key] = pair

    async def _send(self, operations: Sequence[Put | Delete]) -> BatchResults:
        """Send the operations as a batch. Send a single operation as a plain write, which has no JSON overhead."""
        if len(operations) > 1:
            return await self.store.batch(operations, self._terms)
        try:
            return [await self.store.write(operations[0], self._terms)]
        except KvstoreError as error:
            return [error]

    async def _patiently(self, attempt: Callable[[], Awaitable[T]], final: tuple[type[Exception], ...] = ()) -> T:
        deadline_s = monotonic() + self.patience_s
        pause_s = BACKOFF.first_s
        while True:
            try:
                return await attempt()
            except MAY_PASS as error:
                if monotonic() > deadline_s or error.code == "damaged" or isinstance(error, final):
                    raise
                self._on_trouble(error)
            await asyncio.sleep(pause_s)
            pause_s = BACKOFF.next_delay_s(pause_s)


def _next_batch(pairs: Iterable[Pair]) -> Iterator[Pair]:
    expiring = 0
    for pair in pairs:
        expiring += pair.has_ttl
        if expiring > EXPIRING_MAX:
            return
        yield pair


def _is_no_key(result: object) -> bool:
    """Of a read: the store can't have such a key."""
    return isinstance(result, errors.BadRequest) and not isinstance(result, errors.TooLarge)


def _shortest_ttl_s(result: object) -> float:
    """Of a write that was refused for a shorter one; else 0."""
    fields = result.fields if isinstance(result, KvstoreError) else {}
    return fields.get("limit", 0) if fields.get("feature") == "ttl" else 0


def _item(held: Entry | Value) -> Item:
    expires_s = inf if held.expires_in is None else monotonic() + held.expires_in
    return Item(held.key, held.value or b"", held.content_type, expires_s, held.version)


def _operation(pair: Pair, ttl_s_min: float) -> Put | Delete:
    key, wanted, found = pair
    version = found.version if found else None
    if wanted is None:
        return Delete(key, version)
    ttl_s = None if wanted.expires_s == inf else max(ttl_s_min, round(wanted.expires_s - monotonic(), 1))
    return Put(key, wanted.value, version, ttl=ttl_s, content_type=wanted.content_type)
