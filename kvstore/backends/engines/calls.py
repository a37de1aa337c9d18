"""Timeouts and retries for requests to an engine. An engine makes one attempt per request, and this module retries."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from kvstore import errors
from kvstore.api.failures.outages import WRITE_OUTAGES
from kvstore.api.failures.retry_advice import RETRY_ONLY_IF_HARMLESS
from kvstore.backends.engines.engine import Cell, Compacted, Engine, Write, optional_member
from kvstore.backends.engines.layout import DELETED, PROMOTION
from kvstore.backends.engines.layout_version import LayoutVersion
from kvstore.backends.engines.promotion import PromotionCondition
from kvstore.backends.engines.server_clock import wall_ms
from kvstore.backends.engines.tenancy import Tenant, TenantCache
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.runtime.backoff import BackoffSchedule
from kvstore.process.unpatched import monotonic
from kvstore.scheduling import timers
from kvstore.scheduling.pauses import RunningClock
from kvstore.values import Receipt

ATTEMPT_TIMEOUT_S = 1.0
"""The initial time to wait for one member before trying another.

It grows by half after each timeout, because all members may be slow.
"""
SLOW_BYTES_PER_S = 1 << 20
"""The transfer rate assumed for a slow network. The timeout of a commit is extended by its size divided by this rate.
"""
BACKOFF = BackoffSchedule(first_s=0.004, max_s=0.1, jitter=(0.0, 1.0))
"""The pauses between attempts. The longest pause limits how late a call notices that the engine is back."""
GIVE_UP_FRACTION = 0.15
"""A call gives up after a conflict if less than this fraction of its timeout remains.

Another attempt would probably time out, which would turn a clean failure into an unknown outcome.
"""
CONCURRENCY_MAX = 16
"""The maximum number of requests that one call sends to the engine at the same time."""


@dataclass
class EngineCall:
    """The deadline and the retry state of one client call on an engine. A copy of this object has the same deadline."""

    engine: Engine
    name: str
    """The name of the engine, for error messages."""
    timeout_s: float
    retries_unreachable: bool = True
    """Whether the call keeps retrying while all members refuse connections."""
    is_read: bool = False
    layout_version: LayoutVersion | None = None
    """Checks periodically that this release supports the format of the stored data. All calls of a store share it."""
    promotion: PromotionCondition | None = None
    on_commit: Callable[[int], None] | None = None
    """Is called with the number of writes after each successful commit()."""
    clock: RunningClock | None = None
    """Measures the timeouts of a stream, which do not include the pauses of this process."""
    tenant_cache: TenantCache = field(default_factory=TenantCache)
    on_invalid_key: Callable[[bytes, bool], None] | None = None
    """Is called with each invalid key that a listing or a watch skips, and with whether the key still exists."""

    def __post_init__(self) -> None:
        self.is_outcome_unknown = False
        """True once the call has sent a commit that may have been applied although no response arrived."""
        self._now_s = monotonic if self.clock is None else self.clock.now_s
        self._timeout = timers.timeout if self.clock is None else self.clock.timeout
        self.reset_deadline()

    def reset_deadline(self) -> None:
        """Start the call's timeout from now, and reset the backoff."""
        self._deadline_s = self._now_s() + self.timeout_s
        self._attempt_timeout_s = min(ATTEMPT_TIMEOUT_S, self.timeout_s / 2)
        self._pause_s = BACKOFF.first_s

    @property
    def remaining_s(self) -> float:
        """The number of seconds until the call's deadline."""
        return self._deadline_s - self._now_s()

    @property
    def clock_offset_ms(self) -> int:
        """How far the engine's clock is ahead of this machine's, as of the last response."""
        return optional_member(self.engine, lambda engine: engine.clock_offset_ms) or 0

    def now_ms(self) -> int:
        """Return the Unix time in milliseconds on the engine's clock, which is the clock that decides when values
        expire.
        """
        return wall_ms() + self.clock_offset_ms

    async def retry[T](self, work: Callable[..., Awaitable[T]], *arguments: Any, **keywords: Any) -> T:
        """Call `work`, which must be safe to repeat, until it succeeds or the deadline passes.

        Raise ReadTimedOut or a subclass of NotApplied if no attempt succeeds.
        """
        while True:
            try:
                await self._ensure_ready()
                return await self._attempt(self._attempt_timeout_s, work(*arguments, **keywords))
            except WRITE_OUTAGES as error:
                await self._back_off(error)

    async def retry_at_revision[T](self, read: Callable[..., Awaitable[T]], *arguments: Any, **keywords: Any) -> T:
        """Retry a read at a fixed revision. A compacted revision never comes back, so Compacted is raised at once."""

        async def attempt() -> T:
            try:
                return await read(*arguments, **keywords)
            except Compacted as error:
                raise Compacted(error.detail, is_lasting=True) from None

        return await self.retry(attempt)

    async def current_revision(self) -> int:
        """Return the revision of the engine's latest commit, from a linearizable read."""
        return (await self.retry(self.engine.read, [DELETED])).revision

    async def read_cell(self, key: bytes) -> Cell | None:
        """Read one key with a linearizable read. Return None if the key does not exist."""
        found = await self.retry(self.engine.read, [key])
        return found.cells[0] if found.cells else None

    async def tenant(self) -> Tenant:
        """Return the user for which this call writes. Raise NotAllowed if its permissions do not keep users apart."""
        return await self.tenant_cache.get(self.engine, self.retry)

    async def commit(
        self, expected: Mapping[bytes, int], writes: Sequence[Write], *, is_retry_safe: bool = True
    ) -> int | None:
        """Attempt a commit once. Return its revision, or None if the caller should read the keys again and retry.

        Raise KvstoreError if there is no time left for a retry.

        Set `is_retry_safe` only if two things hold: a later read can show whether the commit was applied, and at most
        one of several attempts can succeed. Without `is_retry_safe`, a lost response raises OutcomeUnknown.
        """
        await self.tenant()
        await self.retry(self.engine.ready)
        if self.promotion is not None:
            expected = {**expected, **self.promotion.expected}
        sending_s = sum(len(write.value or b"") for write in writes) / SLOW_BYTES_PER_S
        attempt_timeout_s = self._attempt_timeout_s + sending_s if is_retry_safe else self.remaining_s
        try:
            revision = await self._attempt(attempt_timeout_s, self.engine.commit(expected, writes))
        except WRITE_OUTAGES as error:
            self.is_outcome_unknown |= isinstance(error, errors.OutcomeUnknown)
            if self.is_outcome_unknown and not is_retry_safe:
                raise
            await self._back_off(error)
            return None
        if revision is None:
            if self.promotion is not None:
                self.promotion.update(await self.read_cell(PROMOTION))
            if self.remaining_s < self.timeout_s * GIVE_UP_FRACTION and not self.is_outcome_unknown:
                raise contention_error()
            await self._back_off(contention_error())
            return None
        if self.on_commit is not None:
            self.on_commit(len(writes))
        if self.layout_version is not None:
            await self.layout_version.record(self.engine, min(self._attempt_timeout_s, self.remaining_s))
        return revision

    @contextmanager
    def writing(self, idempotency_key: Callable[[], str | None] = lambda: None) -> Iterator[None]:
        """Wrap a call's commits, and turn any error into OutcomeUnknown once a commit may have been applied.

        `idempotency_key` returns the key with which the caller can then repeat the write.
        """
        try:
            yield
        except errors.KvstoreError as error:
            if not self.is_outcome_unknown or "forgotten" in error.fields:
                raise
            raise self.unknown_outcome_error(idempotency_key()) from error

    def unknown_outcome_error(self, idempotency_key: str | None) -> errors.OutcomeUnknown:
        """Return the error for a write that the engine has not confirmed. It tells the caller how to find out more."""
        repeat = f"To find out, repeat the same request within ten minutes with the idempotency key {idempotency_key}"
        advice = repeat if idempotency_key else RETRY_ONLY_IF_HARMLESS
        detail = (
            f"Outcome unknown: {self.name} did not confirm the write in time, so the write may or may not have been "
            f"applied. {advice}"
        )
        return errors.OutcomeUnknown(detail, idempotency_key=idempotency_key)

    def receipt(self, level: Level) -> Receipt:
        """Build the Receipt for a result, which reports the consistency level and how many replicas had to respond."""
        n = self.engine.replicas
        needed = n // 2 + 1 if level is Level.STRONG else 1
        return Receipt(str(level), n, needed, needed)

    async def _ensure_ready(self) -> None:
        try:
            await self._attempt(self._attempt_timeout_s, self.engine.ready())
            if self.layout_version is not None and self.layout_version.needs_check:
                await self._attempt(self._attempt_timeout_s, self.layout_version.check(self.engine))
        except errors.OutcomeUnknown as error:
            detail = f"Timeout connecting to {self.name}. Nothing was sent. Check that its members are running."
            raise errors.NoNodeReachable(detail, is_silent=True) from error

    async def _attempt[T](self, attempt_timeout_s: float, work: Awaitable[T]) -> T:
        try:
            async with self._timeout(min(attempt_timeout_s, self.remaining_s)):
                return await work
        except TimeoutError:
            self._attempt_timeout_s = attempt_timeout_s * 1.5
            raise errors.OutcomeUnknown("the server did not respond in time") from None

    async def _back_off(self, error: errors.KvstoreError) -> None:
        """Pause before the next attempt. Raise the call's final error if `error` is permanent or no time is left."""
        is_refused = isinstance(error, errors.NoNodeReachable) and "is_silent" not in error.fields
        is_permanent = isinstance(error, errors.DiskFull) or error.fields.get("is_lasting")
        if is_permanent or (is_refused and not self.retries_unreachable):
            raise error
        if self.remaining_s > 2 * self._pause_s:
            await timers.sleep(BACKOFF.with_jitter(self._pause_s, random.uniform))
            self._pause_s = BACKOFF.next_delay_s(self._pause_s)
        elif isinstance(error, errors.OutcomeUnknown):
            detail = (
                f"Timeout: the request to {self.name} did not succeed within {self.timeout_s:g} s ({error}). "
                "Nothing was changed. Try again."
            )
            raise (errors.ReadTimedOut if self.is_read else errors.QuorumUnavailable)(detail) from error
        else:
            raise error


def contention_error() -> errors.Overloaded:
    """Return the error for a call that ran out of time because other calls kept changing the same keys."""
    return errors.Overloaded("Timeout: other requests kept changing the same keys. Nothing was written. Try again.")


async def map_concurrently[T](work: Callable[[Any], Awaitable[T]], items: Iterable[Any]) -> dict[Any, T]:
    """Run `work` on each item, CONCURRENCY_MAX at a time, and return the results keyed by item.

    The first error cancels the remaining work and is raised.
    """
    pending = list(items)
    results = {}
    if len(pending) < 2:
        return {item: await work(item) for item in pending}

    async def worker() -> None:
        while pending:
            item = pending.pop()
            results[item] = await work(item)

    try:
        async with asyncio.TaskGroup() as tasks:
            for _ in pending[:CONCURRENCY_MAX]:
                tasks.create_task(worker())
    except ExceptionGroup as group:
        raise group.exceptions[0] from None
    return results
