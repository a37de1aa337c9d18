"""Call: one deadline, and all the tries that fit into it. The one place that repeats what an engine could not do."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, TypeVar

from kvstore.backends.engines.engine import Cell, Engine, Write
from kvstore.backends.engines.layout_version import LayoutVersion
from kvstore.backends.engines.server_clock import wall_ms
from kvstore.cluster.model.consistency import Level
from kvstore.errors import (
    DiskFull,
    KvstoreError,
    NoNodeReachable,
    OutcomeUnknown,
    Overloaded,
    QuorumUnavailable,
    ReadTimedOut,
    Unavailable,
)
from kvstore.values import Receipt

T = TypeVar("T")

ATTEMPT_TIMEOUT_S = 1.0
"""With a silent member, before another is asked. It grows with each silence, for all may be slow."""
SLOW_BYTES_PER_S = 1 << 20
"""A large commit is given that much longer."""
PAUSE_S_MIN = 0.004
PAUSE_S_MAX = 0.1
GIVE_UP_FRACTION = 0.15
"""Of a call's time. Who loses to others so late gives up: another try could only end unknown."""
CONCURRENCY_MAX = 16
"""Requests of one call."""
RETRYABLE_ERRORS = (Unavailable, NoNodeReachable, OutcomeUnknown)


@dataclass
class EngineCall:
    """What a store was asked once. A copy has the same deadline."""

    engine: Engine
    name: str
    """The engine's."""
    timeout_s: float
    retries_unreachable: bool = True
    """Whether it tries on while no member can be reached."""
    is_read: bool = False
    layout_version: LayoutVersion | None = None
    """Checked before each request. All calls of a store share it."""

    def __post_init__(self) -> None:
        self.is_outcome_unknown = False
        """Whether a commit was sent whose answer is lost."""
        self.reset_deadline()

    def reset_deadline(self) -> None:
        """Its time runs from now."""
        self._deadline_s = time.monotonic() + self.timeout_s
        self._attempt_timeout_s = min(ATTEMPT_TIMEOUT_S, self.timeout_s / 2)
        self._pause_s = PAUSE_S_MIN

    @property
    def remaining_s(self) -> float:
        """Until its deadline."""
        return self._deadline_s - time.monotonic()

    @property
    def clock_offset_ms(self) -> int:
        """How far the engine's clock is ahead of this machine's, as of the last response."""
        return getattr(self.engine, "clock_offset_ms", 0)

    def now_ms(self) -> int:
        """Return the Unix time on the engine's clock, by which values expire."""
        return wall_ms() + self.clock_offset_ms

    async def retry(self, work: Callable[..., Awaitable[T]], *arguments: Any, **keywords: Any) -> T:
        """What does no harm when it is done twice. Raises NotApplied, ReadTimedOut."""
        while True:
            try:
                await self._ensure_ready()
                return await self._attempt(self._attempt_timeout_s, work(*arguments, **keywords))
            except RETRYABLE_ERRORS as error:
                await self._back_off(error)

    async def read_cell(self, key: bytes) -> Cell | None:
        """A strong read of one key."""
        found = await self.retry(self.engine.read, [key])
        return found.cells[0] if found.cells else None

    async def commit(
        self, expected: Mapping[bytes, int], writes: Sequence[Write], *, is_retry_safe: bool = True
    ) -> int | None:
        """One try: its revision, or None for "look anew". Raises KvstoreError when there is no time for that.

        is_traceable: whether a look shows that it was applied, and of all tries only one can be.
        """
        await self.retry(self.engine.ready)
        sending_s = sum(len(write.value or b"") for write in writes) / SLOW_BYTES_PER_S
        attempt_timeout_s = self._attempt_timeout_s + sending_s if is_retry_safe else self.remaining_s
        try:
            revision = await self._attempt(attempt_timeout_s, self.engine.commit(expected, writes))
        except RETRYABLE_ERRORS as error:
            self.is_outcome_unknown |= isinstance(error, OutcomeUnknown)
            if self.is_outcome_unknown and not is_retry_safe:
                raise
            await self._back_off(error)
            return None
        if revision is None:
            if self.remaining_s < self.timeout_s * GIVE_UP_FRACTION and not self.is_outcome_unknown:
                raise contention_error()
            await self._back_off(contention_error())
        elif self.layout_version is not None:
            await self.layout_version.record(self.engine, min(self._attempt_timeout_s, self.remaining_s))
        return revision

    @contextmanager
    def writing(self, idempotency_key: str | None = None) -> Iterator[None]:
        """Around its commits: once one is in doubt, no error may say that nothing was applied."""
        try:
            yield
        except KvstoreError as error:
            if not self.is_outcome_unknown:
                raise
            advice = "Ask again with its idempotency key" if idempotency_key else "Read before you repeat it"
            detail = f"No member of {self.name} said in time what became of the write, so it may be applied. {advice}."
            raise OutcomeUnknown(detail, idempotency_key=idempotency_key) from error

    def receipt(self, level: Level) -> Receipt:
        """Of an answer that was got at this level."""
        n = self.engine.replicas
        needed = n // 2 + 1 if level is Level.STRONG else 1
        return Receipt(str(level), n, needed, needed)

    async def _ensure_ready(self) -> None:
        try:
            await self._attempt(self._attempt_timeout_s, self.engine.ready())
            if self.layout_version is not None and self.layout_version.needs_check:
                await self._attempt(self._attempt_timeout_s, self.layout_version.check(self.engine))
        except OutcomeUnknown as error:
            detail = f"No member of {self.name} answers in time; nothing was sent. See whether they run."
            raise NoNodeReachable(detail, is_silent=True) from error

    async def _attempt(self, attempt_timeout_s: float, work: Awaitable[T]) -> T:
        try:
            async with asyncio.timeout(min(attempt_timeout_s, self.remaining_s)):
                return await work
        except TimeoutError:
            self._attempt_timeout_s = attempt_timeout_s * 1.5
            raise OutcomeUnknown("silence") from None

    async def _back_off(self, error: KvstoreError) -> None:
        """Before the next try. Raises what the call ends with, where there is none."""
        is_refused = isinstance(error, NoNodeReachable) and "is_silent" not in error.fields
        if (
            isinstance(error, DiskFull)
            or error.fields.get("is_lasting")
            or (is_refused and not self.retries_unreachable)
        ):
            raise error
        if self.remaining_s > 2 * self._pause_s:
            await asyncio.sleep(random.uniform(0, self._pause_s))
            self._pause_s = min(2 * self._pause_s, PAUSE_S_MAX)
        elif isinstance(error, OutcomeUnknown):
            detail = f"No answer from {self.name} in {self.timeout_s:g} s ({error}); nothing was changed. Try again."
            raise (ReadTimedOut if self.is_read else QuorumUnavailable)(detail) from error
        else:
            raise error


def contention_error() -> Overloaded:
    """Of a call that never had its turn."""
    return Overloaded("Others were changing the same keys until the time was over; nothing was written. Try again.")


async def map_concurrently(work: Callable[[Any], Awaitable[T]], items: Iterable[Any]) -> dict[Any, T]:
    """The result for each thing, CONCURRENCY_MAX at a time. Raises the first error, and ends the rest."""
    pending = list(items)
    results = {}
    if len(pending) < 2:
        return {item: await work(item) for item in pending}

    async def work_on() -> None:
        while pending:
            item = pending.pop()
            results[item] = await work(item)

    try:
        async with asyncio.TaskGroup() as tasks:
            for _ in pending[:CONCURRENCY_MAX]:
                tasks.create_task(work_on())
    except ExceptionGroup as group:
        raise group.exceptions[0] from None
    return results
