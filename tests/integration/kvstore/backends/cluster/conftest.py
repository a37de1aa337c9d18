"""Fixtures for tests of the cluster backend, which run against scripted nodes on real sockets."""

import asyncio
from collections.abc import Iterator

import pytest

from kvstore.backends.cluster import locks
from kvstore.backends.cluster.nodes import Nodes
from kvstore.scheduling.blocking_call import BlockingRunner
from tests.support.scripted_node import reserve_unreachable_url


@pytest.fixture
def unreachable_url() -> Iterator[str]:
    """Yield the URL of a node that is down."""
    with reserve_unreachable_url() as url:
        yield url


@pytest.fixture
def other_unreachable_url() -> Iterator[str]:
    """Yield the URL of a second node that is down."""
    with reserve_unreachable_url() as url:
        yield url


@pytest.fixture
def short_release_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the time for which close() tries to release a lock token on a node that keeps failing."""
    monkeypatch.setattr(locks, "RELEASE_TIMEOUT_S", 0.2)


@pytest.fixture(params=["loop", "blocking"])
def both_kinds_of_call(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the test as it is, and again with each request sent as a synchronous client sends it, on another thread."""
    if request.param == "loop":
        return
    send = Nodes.send

    async def send_blocking(nodes, sent, timeout_s):
        if sent.path.startswith("/v1/locks/"):  # Leases always use an event loop.
            return await send(nodes, sent, timeout_s)
        return await asyncio.to_thread(BlockingRunner().run, send(nodes, sent, timeout_s))

    monkeypatch.setattr(Nodes, "send", send_blocking)
