"""Measures time without the pauses of the event loop, so that a stream does not mistake them for a silent server.

A loop pauses while its process is stopped, or while a callback blocks it. Its timers then expire before it has read the
responses that arrived meanwhile. Never use this time for the age of data or for a lease.
"""

import asyncio
import weakref
from collections.abc import Awaitable, Callable
from math import inf
from types import TracebackType
from typing import Self

from kvstore.errors import KvstoreError
from kvstore.scheduling import timers

TICK_S = 0.25
"""Up to this much of a pause goes unnoticed, which is well below the timeouts of streams."""
TICK_AFTER_PAUSE_S = 0.05
"""A loop that is blocked again and again gets twenty iterations for each second of a timeout."""
LATE_S = 0.2
"""A tick that is less late than this only shows a busy machine."""
CATCH_UP_S = 2.0
"""How long it may take after a pause to read the buffered data, and find that the server has closed the connection."""


class RunningClock:
    """A clock that stands still while its event loop pauses.

    It notices pauses only while some `with` block holds it. Otherwise it sets no timer, because uWSGI's master may fork
    at any time, and a worker hangs if another thread was running then.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._time_s = timers.clock_of(loop)
        self._paused_s = 0.0
        self._resumed_s = -inf
        self._due_s = inf
        self._timer: timers.Timer | None = None
        self._holders = 0

    def __enter__(self) -> Self:
        self._holders += 1
        if self._timer is None:
            self._schedule_tick(TICK_S)
        return self

    def __exit__(self, *_: object) -> None:
        self._holders -= 1
        if not self._holders and self._timer is not None:
            self._timer.cancel()
            self._count_pause()
            self._timer, self._due_s = None, inf

    @property
    def paused_s(self) -> float:
        """The total length of all pauses so far."""
        return self._paused_s + self._late_s(self._time_s())

    @property
    def has_just_resumed(self) -> bool:
        return self.paused_s > self._paused_s or self._time_s() < self._resumed_s + CATCH_UP_S

    def now_s(self) -> float:
        time_s = self._time_s()
        return time_s - self._paused_s - self._late_s(time_s)

    def timeout(self, seconds: float) -> _Timeout:
        return _Timeout(self, seconds)

    def _late_s(self, time_s: float) -> float:
        late_s = time_s - self._due_s
        return late_s if late_s > LATE_S else 0.0

    def _schedule_tick(self, delay_s: float) -> None:
        self._due_s = self._time_s() + delay_s
        self._timer = timers.call_later(delay_s, self._tick)

    def _tick(self) -> None:
        self._schedule_tick(TICK_AFTER_PAUSE_S if self._count_pause() else TICK_S)

    def _count_pause(self) -> bool:
        """Add the lateness of the current tick to the total, and return True if there was a pause."""
        time_s = self._time_s()
        if late_s := self._late_s(time_s):
            self._paused_s += late_s
            self._resumed_s = time_s
        return late_s > 0


class _Timeout:
    def __init__(self, clock: RunningClock, seconds: float) -> None:
        self._clock = clock
        self._deadline_s = clock.now_s() + seconds
        self._timeout = asyncio.timeout(None)
        self._timer: timers.Timer | None = None

    async def __aenter__(self) -> None:
        await self._timeout.__aenter__()
        self._clock.__enter__()
        self._expire_when_due()

    def _expire_when_due(self) -> None:
        if (left_s := self._deadline_s - self._clock.now_s()) > 0:
            self._timer = timers.call_later(left_s, self._expire_when_due)
        else:
            self._timeout.reschedule(-inf)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._clock.__exit__()
        await self._timeout.__aexit__(kind, error, trace)


_clocks: weakref.WeakValueDictionary[int, RunningClock] = weakref.WeakValueDictionary()
"""The clocks by the id of their loop. Each clock refers to its loop, so that the id is not reused."""


def running_clock() -> RunningClock:
    """Return the clock that the streams of the running loop share. A stream holds it until it ends."""
    loop = asyncio.get_running_loop()
    return _clocks.get(id(loop)) or _clocks.setdefault(id(loop), RunningClock(loop))


def paused_s() -> float:
    """Return the total length of the running loop's pauses, or 0 if no stream uses its clock."""
    clock = _clocks.get(id(asyncio.get_running_loop()))
    return 0.0 if clock is None else clock.paused_s


async def repeat_if_paused[T](read: Callable[[], Awaitable[T]]) -> T:
    """Make a read that has an ordinary timeout, and repeat it once if it fails after a pause."""
    before_s = paused_s()
    try:
        return await read()
    except KvstoreError:
        if paused_s() <= before_s:
            raise
    return await read()
