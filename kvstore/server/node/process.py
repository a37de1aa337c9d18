"""The entry point of `kvstore serve`: tunes the process, runs a node, and passes signals on to it."""

import asyncio
import gc
import signal
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import copy_context
from typing import Any

import structlog

from kvstore.cluster.runtime.tasks import Tasks
from kvstore.server.config.node_config import ConfigError, NodeConfig
from kvstore.server.http.file_limits import raise_open_file_limit
from kvstore.server.http.server import NOTICE_SHARE
from kvstore.server.logs import configure
from kvstore.server.node.allocator import tune_allocator
from kvstore.server.node.exits import CLOSE_TIMEOUT_S, EXIT_FAILED, exit_within, watch_stop_signals
from kvstore.server.node.node import Node
from kvstore.server.node.prerequisites import ListenAddresses, wait_for_prerequisites
from kvstore.storage.engine import CorruptPages, StorageError

GC_THRESHOLD = 50_000
"""The number of new objects between two runs of Python's cycle collector. Under full load this gives a few runs per
second, of a few milliseconds each."""
log = structlog.get_logger()


def run(config: NodeConfig) -> int:
    """Run a node in this process until it stops, and return the exit code. Uses uvloop if it is installed."""
    stop_signal = watch_stop_signals(config.name, (1 + NOTICE_SHARE) * config.drain_timeout_s + CLOSE_TIMEOUT_S)
    configure(config)
    # Objects that exist at this point live as long as the process. Serving requests creates no reference cycles, so the
    # default of one collection for every 700 objects would waste time.
    gc.freeze()
    gc.set_threshold(GC_THRESHOLD)
    tune_allocator()
    raise_open_file_limit(config.connections_max)
    try:
        import uvloop  # noqa: PLC0415 - uvloop is not available on every platform
    except ImportError:
        return asyncio.run(serve(config, stop_signal))
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(serve(config, stop_signal))


async def serve(config: NodeConfig, stop_signal: Future[None]) -> int:
    """Run a node until `stop_signal` completes, and return the exit code."""
    stop: asyncio.Future[Any] = asyncio.wrap_future(stop_signal)
    prerequisites = Tasks().spawn(wait_for_prerequisites(config), "wait for the clock and DNS")
    await asyncio.wait([stop, prerequisites], return_when=asyncio.FIRST_COMPLETED)
    if prerequisites.cancel():
        log.info("stopped")
        return 0
    try:
        addresses = prerequisites.result()
    except ConfigError as error:
        print(f"kvstore: {config.name} cannot start: {error}", file=sys.stderr)
        return EXIT_FAILED
    return await _run_node(config, addresses, stop)


async def _run_node(config: NodeConfig, addresses: ListenAddresses, stop: asyncio.Future[Any]) -> int:
    node = Node(config, addresses)
    with _on_hangup(lambda: node.reload_files()):  # noqa: PLW0108 - `node` may be replaced below.
        try:
            try:
                await node.start()
            except CorruptPages as corruption:
                if not node.database.mark_corrupt(str(corruption)):
                    raise
                await node.stop()
                node = Node(config, addresses)
                await node.start()
            # A node gets a new node id when it is admitted to a cluster, so it restarts within the same process.
            while stop not in (await asyncio.wait([stop, node.admission], return_when=asyncio.FIRST_COMPLETED))[0]:
                await node.stop()
                node = node.successor()
                await node.start()
        except (StorageError, ConfigError, OSError) as error:
            print(f"kvstore: {config.name} cannot start: {error}", file=sys.stderr)
            await node.stop(on_drained=exit_within)
            return EXIT_FAILED
        log.info("stopping")
        await node.stop(on_drained=exit_within)
        log.info("stopped")
        return 0


@contextmanager
def _on_hangup(callback: Callable[[], None]) -> Iterator[None]:
    """Run `callback` on the event loop after each SIGHUP, even if the signal was ignored, as under nohup.

    The loop's add_signal_handler() would restore the default action at the end, so a late signal would kill the node.
    """
    loop, context = asyncio.get_running_loop(), copy_context()
    previous = signal.signal(signal.SIGHUP, lambda *_: loop.call_soon_threadsafe(callback, context=context))
    signal.siginterrupt(signal.SIGHUP, False)
    try:
        yield
    finally:
        signal.signal(signal.SIGHUP, previous)
