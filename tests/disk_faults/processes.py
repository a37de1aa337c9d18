"""Runs `kvstore serve` as a simulated process on a shared event loop, which can be killed even inside a system call.

A context variable tells which process a callback belongs to. The loop skips the callbacks of a dead one.
"""

import asyncio
import os
import socket
import sqlite3
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextvars import Context, ContextVar
from typing import Any, NoReturn

from kvstore.cluster.recovery import scrubber
from kvstore.cluster.recovery.scrubber import STARTUP_SWEEP_BYTES_MAX, Scrubber
from kvstore.server.config.node_config import NodeConfig
from kvstore.server.node import process as entry_point
from kvstore.server.node.node import Node
from kvstore.server.node.prerequisites import ListenAddresses
from tests.disk_faults.disk import Disk, Image
from tests.specification.stores.network import HOST

CURRENT: ContextVar[Process | None] = ContextVar("process", default=None)
never_freed: list[object] = []
"""A killed process runs no clean-up. Freeing its objects would run `finally` clauses and close its database."""


class Exited(BaseException):
    """Unwinds the stack of a process that has called `exit_now`."""


class Process:
    def __init__(self, config: NodeConfig, disk: Disk, may_scrub: asyncio.Event) -> None:
        self.name = config.name
        self.disk = disk
        self.may_scrub = may_scrub
        self.node: Node | None = None
        """The node, from the moment at which it accepts requests."""
        self.scrubs = 0
        """The number of complete passes of the scrub."""
        self.is_alive = True
        self._loop = asyncio.get_running_loop()
        self.exited = self._loop.create_future()
        self.stop_signal = Future[None]()
        self._context = Context()
        self._context.run(CURRENT.set, self)
        self._spawn(self._main(config))

    async def _main(self, config: NodeConfig) -> None:
        try:
            await entry_point.serve(config, self.stop_signal)
        except Exception as error:
            self._loop.call_exception_handler({"message": "The process ended with a traceback", "exception": error})
        self.kill()

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        never_freed.append(task := self._loop.create_task(work, context=self._context.copy()))
        return task

    @property
    def is_ready(self) -> bool:
        cluster = self.node and self.node._cluster
        return bool(cluster) and not cluster.health.flags and cluster.is_majority_visible()

    async def call(self, request: Callable[[Any], Any]) -> Any:
        """Await `request(cluster node)` in this process. Return None if it does not serve or exits meanwhile."""
        if (node := self.node) is None:
            return None

        async def run() -> Any:
            return await request(node._cluster)

        await asyncio.wait([task := self._spawn(run()), self.exited], return_when=asyncio.FIRST_COMPLETED)
        return task.result() if self.is_alive else None

    def kill(self, after_power_cut: Image | None = None) -> None:
        """End the process, and leave its files as they are at this moment, or as a power cut has left them."""
        if not self.is_alive:
            return
        never_freed.append(self.node)
        self.is_alive, self.node = False, None
        self._close_sockets()
        image = self.disk.image() if after_power_cut is None else after_power_cut

        def finish() -> None:  # This undoes whatever the running callback has done after the kill.
            self.disk.restore(image, is_synced=after_power_cut is not None)
            self.exited.set_result(None)

        self._loop.call_soon(finish, context=Context())

    def _close_sockets(self) -> None:
        with socket.socket(socket.AF_UNIX) as unconnected:
            for key in list(self._loop._selector.get_map().values()):
                if any(handle and handle._context.get(CURRENT) is self for handle in key.data):
                    never_freed.append(self._loop._selector.unregister(key.fd))
                    os.dup2(unconnected.fileno(), key.fd)


def exit_now() -> NoReturn:
    CURRENT.get().kill()
    raise Exited


def install() -> None:
    """Patch asyncio and the node for the rest of the real process's life."""
    run_callback, start, sweep, connect = asyncio.Handle._run, Node.start, Scrubber.sweep, sqlite3.connect

    def run_unless_dead(handle: asyncio.Handle) -> None:
        if (process := handle._context.get(CURRENT)) is None or process.is_alive:
            run_callback(handle)
        else:
            never_freed.append(handle)

    async def start_and_publish(node: Node) -> None:
        await start(node)
        CURRENT.get().node = node

    async def sweep_and_count(instance: Scrubber) -> None:
        await CURRENT.get().may_scrub.wait()
        await sweep(instance)
        CURRENT.get().scrubs += 1

    async def start_scrubber(instance: Scrubber, start: Callable = Scrubber.start) -> None:
        scrubber.STARTUP_SWEEP_BYTES_MAX = STARTUP_SWEEP_BYTES_MAX if CURRENT.get().may_scrub.is_set() else -1
        await start(instance)

    def connect_and_keep(*arguments: Any, **options: Any) -> sqlite3.Connection:
        never_freed.append(connection := connect(*arguments, **options))
        return connection

    async def listen_addresses(config: NodeConfig) -> ListenAddresses:
        return ListenAddresses((HOST,), (HOST,))

    asyncio.Handle._run, Node.start, Scrubber.sweep = run_unless_dead, start_and_publish, sweep_and_count
    Scrubber.start = start_scrubber
    sqlite3.connect, entry_point.wait_for_prerequisites = connect_and_keep, listen_addresses
