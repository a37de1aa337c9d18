"""Runs the routing tests in virtual time."""

import asyncio
from collections.abc import Callable

import pytest

from tests.support.virtual_time import VirtualTimeLoop


def pytest_asyncio_loop_factories(item: pytest.Item) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Give each test a virtual-time event loop."""
    return {"loop": VirtualTimeLoop}
