"""A deterministic event loop with virtual time, on which a whole cluster runs in one thread.

Time advances only when no callback is ready. Each callback belongs to a simulated process, which can be paused or
killed between any two callbacks.

A context variable identifies the process. A process runs in contexts that hold its Lifetime, and every timer and task
that it schedules inherits the context. A killed process runs nothing more, not even `finally` blocks. The callbacks of
a paused process wait until it is resumed.

The order of callbacks depends only on what was scheduled. Because asyncio keeps tasks and futures in sets, they hash by
their creation number instead of their address.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context, ContextVar, copy_context
from heapq import heappop, heappush
from itertools import count
from typing import Any

WALL_START_MS = 1_790_000_000_000
"""The Unix time at which every simulation starts."""
CALLBACKS_PER_INSTANT_MAX = 1_000_000
"""More callbacks than this without time advancing are treated as an endless loop."""


class Lifetime:
    """One run of a simulated process, from its start until it is killed."""

    __slots__ = ("context", "deferred", "is_alive", "is_paused", "loop", "name", "times_paused")

    def __init__(self, name: str, loop: SimulationLoop) -> None:
        self.name = name
        self.loop = loop
        self.is_alive = True
        self.is_paused = False
        self.times_paused = 0
        self.deferred: list[Handle] = []
        self.context = Context()
        self.context.run(_LIFETIME.set, self)

    def pause(self) -> None:
        """Hold back the process's callbacks, as SIGSTOP would."""
        self.is_paused = True
        self.times_paused += 1
        self.loop.paused[self] = None

    def resume(self) -> None:
        """Run the callbacks that became due during the pause, as SIGCONT would."""
        self.is_paused = False
        self.loop.paused.pop(self, None)
        self.loop.reschedule(self.deferred)
        self.deferred = []

    def kill(self) -> None:
        """Never run another callback of the process, as SIGKILL would."""
        self.is_alive = False
        self.loop.killed_handles += self.deferred
        self.deferred = []


_LIFETIME: ContextVar[Lifetime | None] = ContextVar("lifetime", default=None)


class Handle:
    """A scheduled callback, with the process that it belongs to."""

    __slots__ = ("__weakref__", "arguments", "callback", "context", "is_cancelled", "lifetime", "when_s")

    def __init__(self, callback: Callable[..., object], arguments: tuple[Any, ...], context: Context | None) -> None:
        self.callback = callback
        self.arguments = arguments
        self.context = context if context is not None else copy_context()
        self.lifetime = self.context.get(_LIFETIME)
        self.is_cancelled = False
        self.when_s = 0.0

    def cancel(self) -> None:
        self.is_cancelled = True

    def cancelled(self) -> bool:
        return self.is_cancelled

    def when(self) -> float:
        """Return the time at which the timer is due."""
        return self.when_s


class DeterministicFuture(asyncio.Future[Any]):
    """A future that hashes by its creation number, so that sets of futures have a reproducible order."""

    def __init__(self, *, loop: SimulationLoop) -> None:
        self._number = next(loop.ids)
        super().__init__(loop=loop)

    def __hash__(self) -> int:
        return self._number


class DeterministicTask(asyncio.Task[Any]):
    """A task that hashes by its creation number, so that sets of tasks have a reproducible order."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any], *, loop: SimulationLoop, **kwargs: Any) -> None:
        self._number = next(loop.ids)
        super().__init__(coroutine, loop=loop, **kwargs)

    def __hash__(self) -> int:
        return self._number


class SimulationLoop(asyncio.AbstractEventLoop):
    """An event loop with virtual time. Code that runs on this loop must not wait for real sockets or threads."""

    def __init__(self) -> None:
        self.ids = count(1)
        self._order = count()
        self._now_s = 0.0
        self._ready: deque[Handle] = deque()
        self._timers: list[tuple[float, int, Handle]] = []
        self.killed_handles: list[Handle] = []
        """The callbacks of killed processes, kept so that their coroutines are not finalized during the run."""
        self.paused: dict[Lifetime, None] = {}
        self.errors: list[str] = []
        """Descriptions of the unhandled exceptions of callbacks and tasks."""
        self.steps = 0

    def time(self) -> float:
        return self._now_s

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def create_future(self) -> DeterministicFuture:
        return DeterministicFuture(loop=self)

    def create_task(self, coroutine: Any, *, name: Any = None, context: Context | None = None) -> DeterministicTask:
        return DeterministicTask(coroutine, loop=self, name=name, context=context)

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> Any:
        handle = Handle(callback, args, context)
        self._ready.append(handle)
        return handle

    def call_later(
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> Any:
        return self.call_at(self._now_s + delay, callback, *args, context=context)

    def call_at(self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None) -> Any:
        handle = Handle(callback, args, context)
        handle.when_s = when
        heappush(self._timers, (when, next(self._order), handle))
        return handle

    def reschedule(self, handles: list[Handle]) -> None:
        """Make the deferred callbacks of a resumed process ready to run."""
        self._ready.extend(handles)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not context["message"].startswith("Task was destroyed"):
            self.errors.append(f"{context['message']}: {context.get('exception')!r}")

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run the coroutine to completion, and return its result or raise its exception."""
        asyncio._set_running_loop(self)
        try:
            main = self.create_task(coroutine)
            self._run_until(main)
            return main.result()
        finally:
            self._shut_down()
            asyncio._set_running_loop(None)

    def _run_until(self, main: asyncio.Task[Any]) -> None:
        ready = self._ready
        timers = self._timers
        while not main.done():
            callbacks = 0
            while ready:
                self._run_handle(ready.popleft())
                callbacks += 1
                if callbacks > CALLBACKS_PER_INSTANT_MAX:
                    raise RuntimeError(
                        f"Endless loop: {CALLBACKS_PER_INSTANT_MAX} callbacks ran without time advancing"
                    )
            self.steps += callbacks
            if main.done():
                return
            if not timers:
                raise RuntimeError("Deadlock: every task is waiting and no timer is set")
            self._now_s = max(self._now_s, timers[0][0])
            while timers and timers[0][0] <= self._now_s:
                ready.append(heappop(timers)[2])

    def _run_handle(self, handle: Handle) -> None:
        if handle.is_cancelled:
            return
        lifetime = handle.lifetime
        if lifetime is not None:
            if not lifetime.is_alive:
                self.killed_handles.append(handle)
                return
            if lifetime.is_paused:
                lifetime.deferred.append(handle)
                return
        try:
            handle.context.run(handle.callback, *handle.arguments)
        except KeyboardInterrupt, SystemExit:
            raise
        except BaseException as error:
            self.errors.append(f"{handle.callback!r} raised {error!r}")

    def _shut_down(self) -> None:
        """Cancel and unwind all remaining tasks, including the tasks of killed and paused processes."""
        for lifetime in self.paused:
            lifetime.kill()
        for handle in self.killed_handles:
            handle.lifetime = None
        self._ready.extend(self.killed_handles)
        self.killed_handles = []
        for task in asyncio.all_tasks(self):
            task.cancel()
        for _ in range(20):
            for _ in range(len(self._ready)):
                handle = self._ready.popleft()
                handle.lifetime = None
                if isinstance(getattr(handle.callback, "__self__", None), asyncio.Task):
                    self._run_handle(handle)
        self._ready.clear()
        self._timers.clear()


def current_lifetime() -> Lifetime | None:
    """Return the process that is running the current callback, or None for the simulator's own code."""
    return _LIFETIME.get()
