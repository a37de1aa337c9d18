"""Fixtures for tests of the client. Leases are tested in virtual time, and all other tests use real time."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from tests.support.scripted_node import ScriptedNode, serve_nodes
from tests.support.virtual_time import VirtualTimeLoop

VIRTUAL_TIME_FILES = {"test_leases.py"}

Serve = Callable[..., list[str]]


def pytest_asyncio_loop_factories(item: pytest.Item) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Choose the event loop for a test."""
    return {"loop": VirtualTimeLoop if item.path.name in VIRTUAL_TIME_FILES else asyncio.SelectorEventLoop}


@pytest.fixture
def serve() -> Iterator[Serve]:
    """Yield a function that serves scripted nodes from a separate thread and returns their URLs."""
    with ExitStack() as stack:
        loop = asyncio.new_event_loop()
        thread = threading.Thread(target=loop.run_forever)
        thread.start()

        def run(work: object) -> object:
            return asyncio.run_coroutine_threadsafe(work, loop).result()  # type: ignore[arg-type]

        def stop_loop() -> None:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            loop.close()

        def start(*copies: ScriptedNode) -> list[str]:
            serving = serve_nodes(*copies)
            urls = run(serving.__aenter__())
            stack.callback(lambda: run(serving.__aexit__(None, None, None)))
            return urls  # type: ignore[return-value]

        stack.callback(stop_loop)
        yield start
