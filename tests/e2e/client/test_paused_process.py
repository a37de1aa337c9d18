"""Mirrors, watches and observers in a process that does not run for longer than their timeouts."""

import asyncio
import logging
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

import kvstore
from kvstore.backends.cluster.stream_opener import SILENCE_S
from kvstore.client.watches.outage import Outage
from tests.support.cluster_harness import ClusterHarness
from tests.support.etcd import EtcdCluster
from tests.support.relay import Relay


@pytest.fixture(params=["cluster", "etcd"])
def address(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    if request.param == "etcd":
        with EtcdCluster(tmp_path, 1) as etcd:
            yield etcd.address
    else:
        with ClusterHarness(tmp_path, 1) as cluster:
            yield cluster.url("n1")


@pytest.fixture
def failures(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record the failures that any stream reports."""
    recorded: list[str] = []
    failed = Outage.failed
    monkeypatch.setattr(Outage, "failed", lambda self, error: (recorded.append(str(error)), failed(self, error)))
    return recorded


@pytest.mark.quick_on("cluster")
async def test_pause_is_not_a_failure_of_the_store(address: str, failures: list[str], caplog) -> None:
    caplog.set_level(logging.INFO, "kvstore.client")
    async with AsyncExitStack() as stack:
        relay = stack.enter_context(Relay(address))
        client = await stack.enter_async_context(kvstore.connect_async(relay.address, timeout=30))
        mirror = await client.mirror("app/", max_staleness=3)
        watch = await stack.enter_async_context(client.watch("app/"))
        observer = await stack.enter_async_context(client.election("job").observe())
        assert await anext(observer) is None
        event = asyncio.ensure_future(anext(watch))

        relay.is_open.clear()  # A check is now under way, and nothing can be read before the timers have run.
        syncing = asyncio.ensure_future(mirror.sync())
        await asyncio.sleep(0.05)
        time.sleep(SILENCE_S + 1.5)  # noqa: ASYNC251 - this is the pause
        await asyncio.sleep(0.05)
        with pytest.raises(kvstore.Unavailable, match="paused"):
            mirror.get("app/key")
        relay.is_open.set()

        await syncing
        await mirror.sync(await client.put("app/key", "new"))
        assert (await event).key in mirror
        assert [failure for failure in failures if "paused" not in failure] == []
        assert "watch failed" not in caplog.text


@pytest.mark.extended
async def test_silent_store_is_noticed_on_a_loop_that_keeps_blocking(address: str, failures: list[str]) -> None:
    with Relay(address) as relay:
        async with kvstore.connect_async(relay.address) as client, client.election("job").observe():
            relay.is_open.clear()
            async with asyncio.timeout(60):
                while not failures:
                    time.sleep(0.5)  # noqa: ASYNC251 - this is the pause
                    await asyncio.sleep(0.1)
            assert "paused" not in failures[0]
