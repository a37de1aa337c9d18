"""The timers of asyncio, in a form that also works while freezegun has stopped the clock of the application's loop.

If the loop's clock may be mocked, a thread measures the time instead and wakes the loop. Otherwise these functions are
those of asyncio, so a loop with a clock of its own, such as uvloop or a simulated one, keeps control of the time.
"""

import _queue
import asyncio
import heapq
import math
import sys
from collections.abc import Callable, Collection
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from types import TracebackType
from typing import Any, Protocol

from kvstore.process.forks import PerProcess
from kvstore.process.unpatched import monotonic
from kvstore.scheduling.threads import ThreadQueue, new_thread_queue, start_thread

MOCKED_OFFSET_S = 60.0
"""A loop whose clock is this far from the real one counts as mocked. No thread pauses that long between two reads."""
THREAD_WAIT_S_MAX = 3_600.0
"""The longest single wait of the timer thread. The operating system rejects very long timeouts."""


class Timer(Protocol):
    def cancel(self) -> None: ...


def clock_of(loop: asyncio.AbstractEventLoop) -> Callable[[], float]:
    """Return the clock by which this module measures time on an event loop."""
    return monotonic if _uses_standard_clock(loop) else loop.time


def call_later(delay_s: float, callback: Callable[[], object]) -> Timer:
    loop = asyncio.get_running_loop()
    return _ThreadTimer(loop, delay_s, callback) if _may_be_mocked(loop) else loop.call_later(delay_s, callback)


async def sleep(seconds: float) -> None:
    if seconds > 0 and _may_be_mocked(asyncio.get_running_loop()):
        await wait([], seconds)
    else:
        await asyncio.sleep(seconds)


async def wait(futures: Collection[asyncio.Future[Any]], timeout_s: float) -> None:
    """Wait until one of the futures is done or the timeout has passed. The wait never cancels a future."""
    loop = asyncio.get_running_loop()
    if timeout_s == math.inf or not _may_be_mocked(loop):
        timeout = None if timeout_s == math.inf else timeout_s
        await asyncio.wait(futures, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        return
    due = loop.create_future()
    timer = _ThreadTimer(loop, timeout_s, partial(due.set_result, None))
    try:
        await asyncio.wait([*futures, due], return_when=asyncio.FIRST_COMPLETED)
    finally:
        timer.cancel()


def timeout(seconds: float | None) -> AbstractAsyncContextManager[object]:
    if seconds is not None and seconds > 0 and _may_be_mocked(asyncio.get_running_loop()):
        return _ThreadTimeout(seconds)
    return asyncio.timeout(seconds)


def timeout_at(deadline_s: float) -> AbstractAsyncContextManager[object]:
    """Return a timeout that ends at a time of clock_of()."""
    return timeout(deadline_s - clock_of(asyncio.get_running_loop())())


def _uses_standard_clock(loop: asyncio.AbstractEventLoop) -> bool:
    return getattr(loop.time, "__func__", None) is asyncio.BaseEventLoop.time


def _may_be_mocked(loop: asyncio.AbstractEventLoop) -> bool:
    """Return True also if freezegun is only imported, because it can stop the clock while a timer is pending."""
    return _uses_standard_clock(loop) and (
        "freezegun" in sys.modules or abs(loop.time() - monotonic()) > MOCKED_OFFSET_S
    )


class _ThreadTimeout:
    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._timeout = asyncio.timeout(None)

    async def __aenter__(self) -> None:
        await self._timeout.__aenter__()
        self._timer = call_later(self._seconds, partial(self._timeout.reschedule, -math.inf))

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._timer.cancel()
        await self._timeout.__aexit__(kind, error, trace)


class _ThreadTimer:
    def __init__(self, loop: asyncio.AbstractEventLoop, delay_s: float, callback: Callable[[], object]) -> None:
        self.due_s = monotonic() + delay_s
        self._loop = loop
        self._callback: Callable[[], object] | None = callback
        if delay_s < math.inf:
            _new_timers.get().put(self)

    def __lt__(self, other: _ThreadTimer) -> bool:
        return self.due_s < other.due_s

    def cancel(self) -> None:
        self._callback = None

    def wake_loop(self) -> None:
        if self._callback is not None:
            with suppress(RuntimeError):  # The loop is closed.
                self._loop.call_soon_threadsafe(self._fire)

    def _fire(self) -> None:
        if self._callback is not None:
            self._callback()


def _start_timer_thread() -> ThreadQueue[_ThreadTimer]:
    queue: ThreadQueue[_ThreadTimer] = new_thread_queue()
    start_thread("kvstore timers", partial(_run_timers, queue))
    return queue


_new_timers = PerProcess(_start_timer_thread)


def _run_timers(queue: ThreadQueue[_ThreadTimer]) -> None:
    pending: list[_ThreadTimer] = []
    while True:
        while pending and pending[0].due_s <= monotonic():
            heapq.heappop(pending).wake_loop()
        left_s = pending[0].due_s - monotonic() if pending else math.inf
        with suppress(_queue.Empty):
            heapq.heappush(pending, queue.get(timeout=min(max(left_s, 0), THREAD_WAIT_S_MAX)))
