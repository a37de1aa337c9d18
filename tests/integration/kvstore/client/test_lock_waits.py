"""What the client sends while it waits for a lock, and what it cleans up, against a scripted node."""

from __future__ import annotations

import asyncio
import math
import signal
import subprocess
import sys

import pytest

import kvstore
from kvstore.api.durations import parse_duration
from kvstore.backends.cluster.retries import retry_policy
from tests.support.lock_waiters import until
from tests.support.scripted_node import Respond, ScriptedNode, StaySilent, problem, serve_nodes

GRANTED = Respond(201, {"name": "l", "owner": "me", "token": "secret", "fence": 7, "ttl": "600s"})
RELEASED = Respond(200, {"name": "l", "fence": 7})
UNAVAILABLE = problem(503, "quorum-unavailable")


async def until_heard(node, count):
    async def has_heard():
        return len(node.requests) >= count

    await until(has_heard, f"{count} requests")


async def test_an_election_never_asks_a_node_for_more_than_ten_minutes_and_asks_again():
    held = problem(409, "lock-held")
    node = ScriptedNode(held, held, GRANTED)
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        await client.election("l", ttl=600).campaign()
    assert [500 < parse_duration(heard.json()["wait"]) <= 600 for heard in node.requests] == [True] * 3


async def test_the_retry_pause_does_not_overflow_after_more_than_a_thousand_failures(monkeypatch):
    monkeypatch.setattr(retry_policy, "BACKOFF", retry_policy.BACKOFF._replace(max_s=0.0))
    node = ScriptedNode(*[UNAVAILABLE] * 1_030, GRANTED)
    async with serve_nodes(node) as urls, kvstore.connect(urls, timeout=600) as client:
        await client.lock("l", ttl=600, wait=math.inf).acquire()
    assert len(node.requests) == 1_031


async def test_a_refusal_ends_an_unlimited_wait():
    async with (
        serve_nodes(ScriptedNode(UNAVAILABLE, problem(403, "forbidden"))) as urls,
        kvstore.connect(urls) as client,
    ):
        with pytest.raises(kvstore.NotAllowed):
            await client.election("l").campaign()


async def test_the_token_of_a_cancelled_request_is_released_once_the_cluster_can_do_so(monkeypatch):
    monkeypatch.setattr("kvstore.backends.cluster.locks.RELEASE_TIMEOUT_S", 0.2)
    node = ScriptedNode(StaySilent(), *[UNAVAILABLE] * 4, RELEASED)
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        waiter = asyncio.create_task(client.lock("l", ttl=600).acquire())
        await until_heard(node, 1)
        waiter.cancel()
        await until_heard(node, 6)
    assert {heard.headers["KV-Lock-Token"] for heard in node.requests[1:]} == {node.requests[0].headers["KV-New-Token"]}


async def test_ctrl_c_during_a_release_does_not_abort_the_release():
    node = ScriptedNode(GRANTED, *[UNAVAILABLE] * 3, RELEASED)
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
            await until_heard(node, 2)
        finally:
            process.send_signal(signal.SIGINT)
        assert await process.wait() == 42
    assert [heard.method for heard in node.requests] == ["POST"] + ["DELETE"] * 4
