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

PATIENCE_S = 1.0
"""With a silent member, before another is asked. It grows with each silence, for all may be slow."""
SLOW_BYTES_PER_S = 1 << 20
"""A large commit is given that much longer."""
PAUSE_S_MIN = 0.004
PAUSE_S_MAX = 0.1
LAST_SHARE = 0.15
"""Of a call's time. Who loses to others so late gives up: another try could only end unknown."""
AT_ONCE = 16
"""Requests of one call."""
PASSING = (Unavailable, NoNodeReachable, OutcomeUnknown)


@dataclass
class Call:
    """What a store was asked once. A copy has the same deadline."""

    engine: Engine
    name: str
    """The engine's."""
    timeout_s: float
    is_patient: bool = True
    """Whether it tries on while no member can be reached."""
    is_read: bool = False
    layout_version: LayoutVersion | None = None
    """Checked before each request. All calls of a store share it."""

    def __post_init__(self) -> None:
        self.is_in_doubt = False
        """Whether a commit was sent whose answer is lost."""
        self.begin()

    def begin(self) -> None:
        """Its time runs from now."""
        self._end_s = time.monotonic() + self.timeout_s
        self._patience_s = min(PATIENCE_S, self.timeout_s / 2)
        self._pause_s = PAUSE_S_MIN

    @property
    def left_s(self) -> float:
        """Until its deadline."""
        return self._end_s - time.monotonic()

    @property
    def clock_offset_ms(self) -> int:
        """How far the engine's clock is ahead of this machine's, as of the last response."""
        return getattr(self.engine, "clock_offset_ms", 0)

    def now_ms(self) -> int:
        """Return the Unix time on the engine's clock, by which values expire."""
        return wall_ms() + self.clock_offset_ms

    async def ask(self, work: Callable[..., Awaitable[T]], *arguments: Any, **named: Any) -> T:
        """What does no harm when it is done twice. Raises NotApplied, ReadTimedOut."""
        while True:
            try:
                await self._ready()
                return await self._within(self._patience_s, work(*arguments, **named))
            except PASSING as error:
                await self._pause(error)

    async def cell(self, key: bytes) -> Cell | None:
        """A strong read of one key."""
        found = await self.ask(self.engine.read, [key])
        return found.cells[0] if found.cells else None

    async def commit(
        self, expected: Mapping[bytes, int], writes: Sequence[Write], *, is_traceable: bool = True
    ) -> int | None:
        """One try: its revision, or None for "look anew". Raises KvstoreError when there is no time for that.

        is_traceable: whether a look shows that it was applied, and of all tries only one can be.
        """
        await self.ask(self.engine.ready)
        sending_s = sum(len(write.value or b"") for write in writes) / SLOW_BYTES_PER_S
        patience_s = self._patience_s + sending_s if is_traceable else self.left_s
        try:
            revision = await self._within(patience_s, self.engine.commit(expected, writes))
        except PASSING as error:
            self.is_in_doubt |= isinstance(error, OutcomeUnknown)
            if self.is_in_doubt and not is_traceable:
                raise
            await self._pause(error)
            return None
        if revision is None:
            if self.left_s < self.timeout_s * LAST_SHARE and not self.is_in_doubt:
                raise contended()
            await self._pause(contended())
        elif self.layout_version is not None:
            await self.layout_version.record(self.engine, min(self._patience_s, self.left_s))
        return revision

    @contextmanager
    def writing(self, idempotency_key: str | None = None) -> Iterator[None]:
        """Around its commits: once one is in doubt, no error may say that nothing was applied."""
        try:
            yield
        except KvstoreError as error:
            if not self.is_in_doubt:
                raise
            advice = "Ask again with its idempotency key" if idempotency_key else "Read before you repeat it"
            detail = f"No member of {self.name} said in time what became of the write, so it may be applied. {advice}."
            raise OutcomeUnknown(detail, idempotency_key=idempotency_key) from error

    def receipt(self, level: Level) -> Receipt:
        """Of an answer that was got at this level."""
        n = self.engine.replicas
        needed = n // 2 + 1 if level is Level.STRONG else 1
        return Receipt(str(level), n, needed, needed)

    async def _ready(self) -> None:
        try:
            await self._within(self._patience_s, self.engine.ready())
            if self.layout_version is not None and self.layout_version.needs_check:
                await self._within(self._patience_s, self.layout_version.check(self.engine))
        except OutcomeUnknown as error:
            detail = f"No member of {self.name} answers in time; nothing was sent. See whether they run."
            raise NoNodeReachable(detail, is_silent=True) from error

    async def _within(self, patience_s: float, work: Awaitable[T]) -> T:
        try:
            async with asyncio.timeout(min(patience_s, self.left_s)):
                return await work
        except TimeoutError:
            self._patience_s = patience_s * 1.5
            raise OutcomeUnknown("silence") from None

    async def _pause(self, error: KvstoreError) -> None:
        """Before the next try. Raises what the call ends with, where there is none."""
        is_refused = isinstance(error, NoNodeReachable) and "is_silent" not in error.fields
        if isinstance(error, DiskFull) or error.fields.get("is_lasting") or (is_refused and not self.is_patient):
            raise error
        if self.left_s > 2 * self._pause_s:
            await asyncio.sleep(random.uniform(0, self._pause_s))
            self._pause_s = min(2 * self._pause_s, PAUSE_S_MAX)
        elif isinstance(error, OutcomeUnknown):
            detail = f"No answer from {self.name} in {self.timeout_s:g} s ({error}); nothing was changed. Try again."
            raise (ReadTimedOut if self.is_read else QuorumUnavailable)(detail) from error
        else:
            raise error


def contended() -> Overloaded:
    """Of a call that never had its turn."""
    return Overloaded("Others were changing the same keys until the time was over; nothing was written. Try again.")


async def each(work: Callable[[Any], Awaitable[T]], things: Iterable[Any]) -> dict[Any, T]:
    """The result for each thing, AT_ONCE at a time. Raises the first error, and ends the rest."""
    left = list(things)
    results = {}
    if len(left) < 2:
        return {thing: await work(thing) for thing in left}

    async def work_on() -> None:
        while left:
            thing = left.pop()
            results[thing] = await work(thing)

    try:
        async with asyncio.TaskGroup() as tasks:
            for _ in left[:AT_ONCE]:
                tasks.create_task(work_on())
    except ExceptionGroup as group:
        raise group.exceptions[0] from None
    return results
