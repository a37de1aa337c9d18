"""Calls the `on_change` function of a mirror, apart from the work that keeps the mirror current."""

import asyncio
import inspect
import logging
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial

from kvstore.client.mirrors.contents import Change, MirroredValue
from kvstore.process.forks import PerProcess
from kvstore.process.redaction import redact_key, redact_traceback
from kvstore.scheduling.threads import WorkerThread

OnChange = Callable[[str, MirroredValue | None, MirroredValue | None], object]

BACKLOG_MAX = 1_000
"""Once more changes than this wait for a slow function, those of the same key are merged, which bounds their memory."""
FIRST_CALLS_WAIT_S = 1.0
"""How long a start waits for the first calls, so that their effects precede the first request. A call may block."""
FIRST_CALLS_POLL_S = 0.002
_FAILED = "the on_change function of a mirror failed for the key %s\n%s"
log = logging.getLogger("kvstore.client")


class ChangeQueue:
    """Passes changes to a function, one at a time and in order."""

    def __init__(self, on_change: OnChange, is_held: Callable[[], bool] = bool) -> None:
        """Create an empty queue. While `is_held` returns True, it makes only the initial calls, and keeps the rest."""
        self._on_change: OnChange | None = on_change
        self._is_held = is_held
        self._has_initial_calls = False
        self._changes: deque[Change] = deque()
        self._merge_above = BACKLOG_MAX
        self._added = asyncio.Event()
        self._is_calling = False
        self.is_forking = False
        """True if the function itself made the last fork. Its call then continues in the child."""

    @property
    def is_idle(self) -> bool:
        return not (self._changes or self._is_calling)

    def add(self, changes: Iterable[Change]) -> None:
        self._changes += changes
        if len(self._changes) > self._merge_above:
            self._merge()
        self.wake()

    def add_initial(self, changes: Iterable[Change]) -> None:
        self._has_initial_calls = True
        self.add(changes)

    def wake(self) -> None:
        self._added.set()

    def add_after_fork(self, changes: Iterable[Change]) -> None:
        """Merge changes with the calls that the parent had not finished, so that none reports an outdated value."""
        self._added = asyncio.Event()
        if isinstance(on_change := self._on_change, OnOwnThread):
            if not self.is_forking:
                self._changes.extendleft(on_change.unfinished)
            on_change.unfinished = []
        self._changes += changes
        self._merge()

    def _merge(self) -> None:
        merged: dict[str, Change] = {}
        for key, old, new in self._changes:
            merged[key] = key, merged.pop(key)[1] if key in merged else old, new
        self._changes = deque(change for change in merged.values() if change[1] != change[2])
        self._merge_above = max(BACKLOG_MAX, 2 * len(self._changes))

    def close(self) -> None:
        """Make no further call, and drop the function, which ends its thread. Any thread may call this."""
        self._on_change = None

    async def deliver(self) -> None:
        """Run until the task is cancelled. It may be started again on another event loop."""
        self._added = asyncio.Event()
        task = asyncio.current_task()
        assert task is not None
        while self._on_change is not None and not task.cancelling():
            self._is_calling = bool(self._changes) and (self._has_initial_calls or not self._is_held())
            if self._is_calling:
                with suppress(asyncio.CancelledError):  # The function may have awaited another task that was cancelled.
                    await self._call(self._changes.popleft())
                await asyncio.sleep(0)
            else:
                self._has_initial_calls = False
                if not self._changes:
                    self._merge_above = BACKLOG_MAX
                self._added.clear()
                await self._added.wait()

    async def _call(self, change: Change) -> None:
        try:
            if (on_change := self._on_change) is not None and inspect.isawaitable(result := on_change(*change)):
                await result
        except Exception as error:
            log.error(_FAILED, redact_key(change[0]), redact_traceback(error))


class OnOwnThread:
    """Runs the function of a synchronous client on its own thread, where it may block and may use the client."""

    def __init__(self, on_change: OnChange) -> None:
        if not callable(on_change) or inspect.iscoroutinefunction(on_change):
            raise TypeError("Invalid on_change: a synchronous client needs a plain function of key, old and new.")
        self._on_change = on_change
        self._thread = PerProcess(partial(WorkerThread, "kvstore mirror"))
        self.unfinished: list[Change] = []
        """The change of the call in progress, if there is one."""

    async def __call__(self, key: str, old: MirroredValue | None, new: MirroredValue | None) -> None:
        self.unfinished = [(key, old, new)]
        await self._thread.get().submit(partial(_call_and_log, self._on_change, self.unfinished))


def _call_and_log(on_change: OnChange, unfinished: list[Change]) -> None:
    (change,) = unfinished
    try:
        on_change(*change)
    except BaseException as error:  # An exception such as SystemExit would end the client's event loop.
        log.error(_FAILED, redact_key(change[0]), redact_traceback(error))
    unfinished.clear()
