"""Fixtures for tests of the client. Leases are tested in virtual time, and all other tests use real time."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from tests.support.background_loop import background_loop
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
    with background_loop() as run, ExitStack() as stack:

        def start(*copies: ScriptedNode) -> list[str]:
            serving = serve_nodes(*copies)
            urls = run(serving.__aenter__())
            stack.callback(lambda: run(serving.__aexit__(None, None, None)))
            return urls

        yield start
