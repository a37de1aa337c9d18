"""Runs the tests of this directory in virtual time, except for the modules that use real sockets."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from kvstore.cluster import heartbeats, node
from kvstore.cluster.coordination.forwarding.order_switch import OrderSwitch
from kvstore.cluster.locks import manager
from kvstore.cluster.monitors import disk, sickness
from tests.support.virtual_time import VirtualTimeLoop

REAL_TIME_MODULES = {"test_link.py"}


def pytest_asyncio_loop_factories(item: pytest.Item) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Return the event loop class for a test."""
    return {"loop": asyncio.SelectorEventLoop if item.path.name in REAL_TIME_MODULES else VirtualTimeLoop}


@pytest.fixture
def slow_background_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make nodes send heartbeats and run their periodic checks less often, for tests that cover virtual minutes."""
    monkeypatch.setattr(heartbeats, "HEARTBEAT_INTERVAL_S", 1.0)
    monkeypatch.setattr(manager, "LEASE_CHECK_S", 2.0)
    monkeypatch.setattr(disk, "INTERVAL_S", 2.0)
    monkeypatch.setattr(node, "POLL_S", 1.0)
    monkeypatch.setattr(sickness, "TIMER_INTERVALS_S", (0.5,))


@pytest.fixture
def stored_order(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make each of three nodes the primary of some keys, as between distant sites, for tests that need several."""
    monkeypatch.setattr(OrderSwitch, "has_far_member", True)


@pytest.fixture(autouse=True)
async def event_loop_errors() -> AsyncIterator[list[dict[str, Any]]]:
    """Fail the test if any callback raises an exception into the event loop."""
    caught: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: caught.append(context))
    yield caught
    assert caught == []
