"""Stops a copy whose target is promoted, and starts it over if the target has lost what the copy wrote.

The guard adds a mark to the target before each write, so a target that has gone back behind a write lacks a mark. A few
sample keys cover what the marks cannot show: a target whose keys were all deleted, and one that cannot store marks.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from math import inf
from time import monotonic

from kvstore.api.bodies.copy_state import Lineage, Mark, TokenMark
from kvstore.api.failures.outages import OUTAGES
from kvstore.backends.file.store import FileStore
from kvstore.backends.local_store import LocalStore
from kvstore.backends.store import BatchResults
from kvstore.errors import BadRequest, NotAllowed, Unavailable
from kvstore.tools.copy.endpoint import REJECTIONS, StoreEndpoint, Write
from kvstore.values import Put, Written

SAMPLE_KEYS = 8
"""How many keys must all be gone before the target counts as emptied. Someone may delete a single key on purpose."""
RESPONSE_S = 2.0
"""A target that takes longer than this to respond to a check is in doubt, because it may be restarting without data."""
REOPEN_PAUSE_S = 1.0
"""The pause before a replaced file is opened again. Opening it between an `rm` and a `cp` would create an empty one."""


class TargetChanged(Exception):
    """The target may lack writes of this copy, or have writes of its own."""


class TargetGuard:
    """Guards the writes of one copy. Its methods raise KvstoreError, with the code `promoted` after a promotion."""

    def __init__(self, target: StoreEndpoint, names: Sequence[str], *, ignores_promotion: bool = False) -> None:
        """Prepare to guard `target`. `names` identify the copy, so that all its runs share one entry in the marks."""
        self._target = target
        self._copy_id = blake2b(ascii(names).encode(), digest_size=8).hexdigest()
        self._ignores_promotion = ignores_promotion
        self._lock = asyncio.Lock()
        self._checks_begun = 0
        self._last_marking_check = 0
        self._in_doubt_from_s = inf
        self._forget()

    def _forget(self) -> None:
        self._seen = Lineage()
        self._mark = Mark(self._copy_id)
        self._token_mark: TokenMark | None = None
        self._samples: list[str] = []
        """Keys without a TTL that the target is known to have."""
        self._last_write: tuple[str, str] | None = None
        """The key and the version of the latest write, until a later mark is known to cover it."""
        self._has_written = False
        self._has_changed = False

    @property
    def is_in_doubt(self) -> bool:
        """Whether the target has changed, or has not responded to the latest check."""
        return self._has_changed or monotonic() >= self._in_doubt_from_s

    async def start(self) -> None:
        """Check without writing that the target is not promoted, and guard every write from now on."""
        await self._target.retry(self._check)
        self._target.write_guard = self

    async def run(self, copy: Callable[[], Awaitable[None]], on_change: Callable[[], Awaitable[None]]) -> None:
        """Call `copy` until the target stays intact from start to end. Call `on_change` before each repetition."""
        is_repeated = False
        while True:
            try:
                await self._run_once(copy, on_change if is_repeated else None)
            except TargetChanged:
                is_repeated = True
            else:
                return

    async def _run_once(
        self, copy: Callable[[], Awaitable[None]], on_change: Callable[[], Awaitable[None]] | None
    ) -> None:
        target = self._target
        try:
            if on_change:
                await target.retry(self._reopen)
                await on_change()
                async with self._lock:
                    self._forget()
            await target.retry(partial(self._check, adds_mark=True))
            await target.retry(self.confirm)
            await copy()
            await target.retry(self.confirm)
        except BadRequest as error:
            if error.code == "bad-file":  # This is how a file reports that it was replaced.
                await target.retry(self._check)
            raise

    async def _reopen(self) -> None:
        if isinstance(store := self._target.store, FileStore):
            await asyncio.sleep(REOPEN_PAUSE_S)
            try:
                await store.reopen()
            except BadRequest as error:
                raise Unavailable(error.detail) from error

    async def confirm(self) -> None:
        """Raise TargetChanged unless the target still has the copy's writes. No write may be in progress."""
        await self._check(adds_mark=self._has_written)
        with suppress(*REJECTIONS):  # The access token may be allowed to write a key, but not to read it.
            if await self._has_lost_last_write() or await self._has_lost_samples():
                self._has_changed = True
                raise TargetChanged
        self._has_written = False

    async def _has_lost_last_write(self) -> bool:
        if self._last_write is None:
            return False
        key, version = self._last_write
        is_lost = (await self._target.versions([key])).get(key, "") < version
        if self._mark.number:
            self._last_write = None
        return is_lost

    async def _has_lost_samples(self) -> bool:
        if not self._samples:
            self._samples = await self._target.first_lasting_keys(SAMPLE_KEYS)
            return False
        while self._samples and not await self._target.exists(self._samples[-1]):
            self._samples.pop()
        return not self._samples

    async def check_promotion(self) -> None:
        """Check the target once while the copy runs. The copy's own next check reports any other change."""
        with suppress(TargetChanged, BadRequest, *OUTAGES):
            await self._check()

    async def before_write(self, operations: Sequence[Write]) -> None:
        await self._check(adds_mark=True)
        for operation in operations:
            if self._last_write and self._last_write[0] == operation.key:
                self._last_write = None
            if operation.key in self._samples:
                is_missing = operation.if_match is None
                if is_missing or not _is_lasting_put(operation):
                    self._samples.remove(operation.key)
                self._has_changed |= is_missing and not self._samples

    def after_write(self, operations: Sequence[Write], results: BatchResults) -> None:
        self._has_written = True
        written = [
            (operation.key, result.version)
            for operation, result in zip(operations, results, strict=True)
            if isinstance(result, Written) and _is_lasting_put(operation)
        ]
        if written:
            self._last_write = written[-1]
            self._samples = self._samples or [key for key, _ in written[:SAMPLE_KEYS]]

    async def _check(self, *, adds_mark: bool = False) -> None:
        """Check the target once, without retries. Concurrent calls share a check that begins after each of them."""
        begun = self._checks_begun
        async with self._lock:
            if self._last_marking_check <= begun:
                self._checks_begun += 1
                self._accept(await self._lineage(adds_mark), adds_mark)
                self._last_marking_check = self._checks_begun if adds_mark else self._last_marking_check
            if self._has_changed:
                raise TargetChanged

    async def _lineage(self, adds_mark: bool) -> Lineage:
        self._in_doubt_from_s = min(self._in_doubt_from_s, monotonic() + RESPONSE_S)
        try:
            lineage = await self._target.copy_state.lineage(self._mark if adds_mark else None, self._token_mark)
        except OUTAGES:
            self._in_doubt_from_s = monotonic()
            raise
        except NotAllowed as error:
            if error.status != 403:
                raise
            lineage = Lineage()
        self._in_doubt_from_s = inf
        return lineage

    def _accept(self, lineage: Lineage, adds_mark: bool) -> None:
        store = self._target.store
        if not self._ignores_promotion:
            if lineage.promotion is not None:
                lineage.promotion.check()
            if lineage.promotion is not None or not isinstance(store, LocalStore):  # etcd may deny the condition.
                store.reject_writes_if_promoted()
        self._has_changed |= self._differs(lineage)
        self._seen = lineage
        if adds_mark and lineage.marks and (mark := lineage.marks.latest(self._copy_id)).number > self._mark.number:
            self._mark = mark
            self._token_mark = lineage.latest_token_mark(self._copy_id) or self._token_mark

    def _differs(self, lineage: Lineage) -> bool:
        seen = self._seen
        if lineage.revision < seen.revision or lineage.lacks(self._token_mark):
            return True
        if lineage.promotion and seen.promotion and lineage.promotion.count != seen.promotion.count:
            return True
        if lineage.marks is not None and self._mark.number:
            return not lineage.marks.contains(self._mark)
        before, now = set(seen.incarnations), set(lineage.incarnations)
        return bool(before and now and before.isdisjoint(now))


def _is_lasting_put(operation: Write) -> bool:
    return isinstance(operation, Put) and operation.ttl is None
