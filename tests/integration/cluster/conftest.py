"""The tests of this folder run in virtual time, except where a module talks to real sockets."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from kvstore.cluster.locks import manager
from kvstore.cluster.monitors import disk
from tests.support.virtual_time import VirtualTimeLoop

REAL_TIME = {"test_link.py"}


def pytest_asyncio_loop_factories(item: pytest.Item) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """The event loop of each test."""
    return {"loop": asyncio.SelectorEventLoop if item.path.name in REAL_TIME else VirtualTimeLoop}


@pytest.fixture
def calm_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nodes that do by the second what they do all the time: for tests in which minutes pass."""
    monkeypatch.setattr(manager, "LEASE_CHECK_S", 2.0)
    monkeypatch.setattr(disk, "INTERVAL_S", 2.0)


@pytest.fixture(autouse=True)
async def faults() -> AsyncIterator[list[dict[str, Any]]]:
    """What the event loop had to catch. A callback that fails is a bug of somebody, whatever else the test shows."""
    caught: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: caught.append(context))
    yield caught
    assert caught == []
