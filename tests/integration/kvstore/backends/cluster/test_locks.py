"""Tests the requests with which the cluster backend acquires, waits for, renews and releases a lock."""

import asyncio
import math
import signal
import subprocess
import sys
import time

import pytest

import kvstore
from kvstore.api.parsers.durations import parse_duration
from kvstore.backends.cluster import nodes
from kvstore.backends.cluster.retries import retry_policy
from tests.support.lock_waiters import until
from tests.support.scripted_node import (
    GRANTED,
    UNAVAILABLE,
    UNKNOWN,
    VALUE,
    WRITTEN,
    Action,
    Disconnect,
    ReceivedRequest,
    Respond,
    ScriptedNode,
    StaySilent,
    problem,
    serve_nodes,
)

LONG_GRANT = Respond(201, {"name": "l", "owner": "me", "token": "secret", "fence": 7, "ttl": "600s"})
RELEASED = Respond(200, {"name": "l", "fence": 7})


async def wait_for_requests(node, count):
    async def has_requests():
        return len(node.requests) >= count

    await until(has_requests, f"{count} requests")


async def test_unlimited_wait_is_split_into_requests_of_at_most_ten_minutes():
    held = problem(409, "lock-held")
    node = ScriptedNode(held, held, LONG_GRANT)
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        await client.election("l", ttl=600).campaign()
    assert [500 < parse_duration(request.json()["wait"]) <= 600 for request in node.requests] == [True] * 3


@pytest.mark.extended
async def test_retry_pause_does_not_overflow_after_more_than_a_thousand_failures(monkeypatch):
    monkeypatch.setattr(retry_policy, "BACKOFF", retry_policy.BACKOFF._replace(max_s=0.0))
    node = ScriptedNode(*[UNAVAILABLE] * 1_030, LONG_GRANT)
    async with serve_nodes(node) as urls, kvstore.connect(urls, timeout=600) as client:
        await client.lock("l", ttl=600, wait=math.inf).acquire()
    assert len(node.requests) == 1_031


async def test_permanent_error_ends_an_unlimited_wait():
    async with (
        serve_nodes(ScriptedNode(UNAVAILABLE, problem(403, "forbidden"))) as urls,
        kvstore.connect(urls) as client,
    ):
        with pytest.raises(kvstore.NotAllowed):
            await client.election("l").campaign()


@pytest.mark.usefixtures("short_release_timeout")
async def test_token_of_a_cancelled_acquire_is_released_when_the_cluster_is_available_again():
    node = ScriptedNode(StaySilent(), *[UNAVAILABLE] * 4, RELEASED)
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        waiter = asyncio.create_task(client.lock("l", ttl=600).acquire())
        await wait_for_requests(node, 1)
        waiter.cancel()
        await wait_for_requests(node, 6)
    assert {request.headers["KV-Lock-Token"] for request in node.requests[1:]} == {
        node.requests[0].headers["KV-New-Token"]
    }


@pytest.mark.usefixtures("short_release_timeout")
async def test_token_of_an_unknown_acquire_is_released_after_an_outage_longer_than_its_lease():
    node = ScriptedNode(UNKNOWN, lambda request: RELEASED if request.received_at > outage_end else UNAVAILABLE)
    outage_end = math.inf
    async with serve_nodes(node) as urls, kvstore.connect(urls, idempotent=False) as client:
        with pytest.raises(kvstore.OutcomeUnknown, match="keeps trying to release"):
            await client.lock("l", ttl=1, wait=0).acquire()
        outage_end = asyncio.get_running_loop().time() + 1.3

        async def is_released():
            return node.requests[-1].received_at > outage_end

        await until(is_released, "a release after the outage")
    assert node.requests[-1].headers["KV-Lock-Token"] == node.requests[0].headers["KV-New-Token"]


async def test_ctrl_c_during_a_release_does_not_abort_the_release():
    node = ScriptedNode(LONG_GRANT, *[UNAVAILABLE] * 3, RELEASED)
    async with serve_nodes(node) as urls:
        program = f"""
import kvstore, sys
with kvstore.connect({urls!r}, timeout=60) as client:
    try:
        with client.lock("l", ttl=600):
            pass
        input()
    except KeyboardInterrupt:
        sys.exit(42)
"""
        process = await asyncio.create_subprocess_exec(sys.executable, "-c", program, stdin=subprocess.PIPE)
        try:
            await wait_for_requests(node, 2)
        finally:
            process.send_signal(signal.SIGINT)
        assert await process.wait() == 42
    assert [request.method for request in node.requests] == ["POST"] + ["DELETE"] * 4


async def test_acquire_renew_and_release_send_the_documented_requests() -> None:
    renewed = Respond(200, {"name": "l", "owner": "me", "fence": 7, "ttl": "10s"})
    node = ScriptedNode(GRANTED, renewed, WRITTEN, RELEASED)
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        lock = client.lock("a/l", ttl=10, wait=30, owner="me", permits=2)
        await lock.acquire()
        assert (lock.fence, lock.token, lock.fenced) == (7, "secret", kvstore.Fence("a/l", 7))
        await lock.renew()
        await client.put("k", "v", fence=lock)
        await lock.release()
    acquire, renew, put, release = node.requests
    assert acquire.json() | {"wait": ""} == {"owner": "me", "ttl": "10s", "wait": "", "permits": 2}
    assert 29 < parse_duration(acquire.json()["wait"]) <= 30
    assert (acquire.path, acquire.query["timeout"]) == ("/v1/locks/a/l", "4500ms")
    assert (renew.method, renew.json()) == ("PUT", {"token": "secret"})
    assert put.headers["KV-Fence"] == "a%2Fl=7"
    assert (release.method, release.headers["KV-Lock-Token"]) == ("DELETE", "secret")


async def test_lock_held_error_names_the_holder() -> None:
    held = problem(409, "lock-held", headers={"Retry-After": "4"}, holder="other")
    async with serve_nodes(ScriptedNode(held)) as urls, kvstore.connect(urls) as client:
        with pytest.raises(kvstore.LockHeld) as caught:
            await client.lock("l", wait=0).acquire()
    assert (caught.value.holder, caught.value.retry_after) == ("other", 4)


async def test_wait_continues_on_the_next_node_with_the_remaining_time() -> None:
    draining = ScriptedNode(UNAVAILABLE)
    other = ScriptedNode(GRANTED, RELEASED)
    async with serve_nodes(draining, other) as urls, kvstore.connect(urls, timeout=0.5) as client:
        await client.lock("l", wait=30).acquire()
    assert parse_duration(other.requests[0].json()["wait"]) > 29


async def test_interrupted_wait_is_retried() -> None:
    """The retries are limited by the wait, not by the client's much shorter timeout."""
    node = ScriptedNode(Disconnect(), UNKNOWN, Disconnect(), GRANTED, RELEASED)
    async with serve_nodes(node) as urls, kvstore.connect(urls, timeout=0.1, idempotent=False) as client:
        await client.lock("l", wait=30).acquire()
    waits = [parse_duration(request.json()["wait"]) for request in node.requests[:4]]
    assert waits == sorted(waits, reverse=True)


@pytest.mark.parametrize("wait", [0.3, 60])
@pytest.mark.usefixtures("short_release_timeout")
async def test_wait_whose_requests_keep_breaking_soon_has_an_unknown_outcome(
    monkeypatch: pytest.MonkeyPatch, wait: float
) -> None:
    monkeypatch.setattr(retry_policy, "TIMEOUT_S", 0.5)
    async with serve_nodes(ScriptedNode(Disconnect())) as urls, kvstore.connect(urls, timeout=0.1) as client:
        start_s = time.monotonic()
        with pytest.raises(kvstore.OutcomeUnknown):
            await client.lock("l", wait=wait).acquire()
        assert time.monotonic() - start_s < 10


async def test_long_wait_fails_soon_if_no_node_is_reachable(unreachable_url: str) -> None:
    async with kvstore.connect([unreachable_url], timeout=0.3) as client:
        start_s = time.monotonic()
        with pytest.raises(kvstore.NoNodeReachable):
            await client.lock("l", wait=60).acquire()
        assert time.monotonic() - start_s < 5


async def test_release_succeeds_if_its_retry_after_a_lost_response_finds_the_lock_released() -> None:
    lost = problem(410, "lock-lost")
    async with serve_nodes(ScriptedNode(GRANTED, Disconnect(), lost)) as urls, kvstore.connect(urls) as client:
        lock = client.lock("l")
        await lock.acquire()
        await lock.release()
    async with serve_nodes(ScriptedNode(GRANTED, lost)) as urls, kvstore.connect(urls) as client:
        lock = client.lock("l")
        await lock.acquire()
        with pytest.raises(kvstore.LockLost):
            await lock.release()


@pytest.mark.usefixtures("short_release_timeout")
async def test_lock_waiters_do_not_count_towards_the_concurrency_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nodes, "REQUESTS_MAX", 2)

    all_are_waiting = asyncio.Event()

    def by_path(request: ReceivedRequest) -> Action:
        if len(node.requests) == 100:
            all_are_waiting.set()
        return StaySilent() if request.path.startswith("/v1/locks") else VALUE

    node = ScriptedNode(by_path)
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        waiting = [asyncio.ensure_future(client.lock(f"l{number}", wait=60).acquire()) for number in range(100)]
        try:
            async with asyncio.timeout(10):
                await all_are_waiting.wait()
            assert await client.get("k") is not None
        finally:
            for task in waiting:
                task.cancel()
            await asyncio.gather(*waiting, return_exceptions=True)


class BusyNode(ScriptedNode):
    """Responds to its first request only when a second one has arrived, and never responds to that."""

    def __init__(self) -> None:
        super().__init__(Respond(200, {"fence": 7}), StaySilent())

    async def handle(self, request):
        response = await super().handle(request)
        await wait_for_requests(self, 2)
        return response


async def test_slow_renewal_goes_on_while_it_is_sent_again() -> None:
    node = BusyNode()
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        store = await client._open_store()
        await store.renew("l", "secret", timeout_s=30)
    assert [request.method for request in node.requests[:2]] == ["PUT", "PUT"]
