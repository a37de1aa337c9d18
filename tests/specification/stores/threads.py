"""Runs the work of the product's threads on the virtual event loop.

A synchronous client would block the only thread. Wherever it waits, it runs the event loop instead, so the nodes and
its own background work go on.
"""

import asyncio
import math
import sqlite3
from collections import deque
from collections.abc import Callable, Collection, Mapping
from contextvars import Context
from functools import partial
from types import SimpleNamespace
from typing import Any

from kvstore.backends.file import store as file_store
from kvstore.backends.file import transaction_runner
from kvstore.client.sync import background_loop
from kvstore.cluster.runtime import workers
from kvstore.cluster.runtime.tasks import set_result_once
from kvstore.process.forks import PerProcess
from kvstore.scheduling import blocking_call, threads
from kvstore.storage.sqlite import engine
from kvstore.storage.sqlite.reading import read_connection
from kvstore.storage.sqlite.thread import _deliver

COMMIT_S = 0.001
"""The duration of a node's commit, without which concurrent requests would not overlap."""


def thread_replacements(loop: asyncio.AbstractEventLoop) -> list[tuple[Any, str, Any]]:
    shared_loop = SimpleNamespace(
        call_soon_threadsafe=loop.call_soon_threadsafe, create_task=loop.create_task, stop=lambda: None
    )
    worker = SimpleNamespace(submit=partial(loop.run_in_executor, None))

    def start_client_thread(thread: Any, process: Any, original: Any = background_loop._LoopThread.__init__) -> None:
        original(thread, process)
        thread.stopped.set()

    return [
        (transaction_runner, "WorkerThread", lambda _: worker),
        (file_store, "WorkerThread", lambda _: worker),
        (workers, "Thread", lambda target, name, daemon: SimpleNamespace(start=target)),
        (engine, "DatabaseThread", lambda _: WriterThread(loop)),
        (read_connection, "aiosqlite", SimpleNamespace(connect=ReadConnection.connect)),
        (background_loop, "_process_state", PerProcess(background_loop._ProcessState)),
        (background_loop, "NativeEventLoop", lambda: shared_loop),
        (background_loop, "start_thread", lambda *_: None),
        (background_loop._LoopThread, "__init__", start_client_thread),
        (threads.Event, "wait", lambda event, timeout_s=math.inf, unless=None: _wait_for_event(loop, event, timeout_s)),
        (blocking_call, "_wait_for_sockets", partial(_wait_for_sockets, loop)),
        (blocking_call.BlockingCall, "may_block", lambda _: False),
    ]


def _run_until(loop: asyncio.AbstractEventLoop, future: asyncio.Future[Any], timeout_s: float) -> None:
    timer = None if timeout_s == math.inf else loop.call_later(timeout_s, set_result_once, future, None)
    Context().run(loop.run_until_complete, future)
    if timer is not None:
        timer.cancel()


def _wait_for_event(loop: asyncio.AbstractEventLoop, event: threads.Event, timeout_s: float) -> None:
    if not event.is_set:
        event._wakers.append(partial(set_result_once, future := loop.create_future(), None))
        _run_until(loop, future, timeout_s)


def _wait_for_sockets(
    loop: asyncio.AbstractEventLoop, events_by_fd: Mapping[int, int], deadline_s: float
) -> Collection[int]:
    ready, future = set(), loop.create_future()

    def on_ready(fd: int) -> None:
        ready.add(fd)
        set_result_once(future, None)

    for fd, events in events_by_fd.items():
        if events & blocking_call.READABLE:
            loop.add_reader(fd, on_ready, fd)
        if events & blocking_call.WRITABLE:
            loop.add_writer(fd, on_ready, fd)
    _run_until(loop, future, min(max(deadline_s - loop.time(), 1e-6), blocking_call.WAIT_SLICE_S))
    for fd in events_by_fd:
        loop.remove_reader(fd)
        loop.remove_writer(fd)
    return ready


class WriterThread:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._jobs: deque[tuple] = deque()

    def submit(self, work: Callable[[], Any], on_done: Any = None) -> asyncio.Future[Any]:
        self._jobs.append((future := self._loop.create_future(), work, on_done))
        self._loop.call_later(COMMIT_S, self._run_oldest)
        return future

    def stop(self) -> None:
        pass

    def _run_oldest(self) -> None:
        future, work, on_done = self._jobs.popleft()
        try:
            outcome = work()
        except Exception as error:
            outcome = error
        _deliver(future, on_done, outcome)


class ReadConnection:
    """Has the methods of an aiosqlite connection that a node uses."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection

    @classmethod
    async def connect(cls, *arguments: Any, **options: Any) -> ReadConnection:
        return cls(sqlite3.connect(*arguments, **options))

    text_factory = property(fset=lambda self, factory: setattr(self._connection, "text_factory", factory))

    async def execute_fetchall(self, sql: str, parameters: Any) -> list[Any]:
        await asyncio.sleep(0)
        return self._connection.execute(sql, parameters).fetchall()

    async def close(self) -> None:
        await asyncio.sleep(0)
        self._connection.close()
