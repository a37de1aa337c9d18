"""Tests synchronous calls that start on the calling thread, and their handover to the background event loop."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import threading
import time

import pytest

import kvstore
from kvstore.api import request_ids
from kvstore.backends.cluster.transport import blocking, known_addresses
from kvstore.client.sync import background_loop
from tests.support.scripted_node import (
    VALUE,
    WRITTEN,
    Disconnect,
    Respond,
    ScriptedNode,
    StaySilent,
    problem,
    serve_nodes,
)


class CurrentNode(ScriptedNode):
    """A node that sends its clock, as a node with request ids does. It responds only while `is_running` is set."""

    def __init__(self, *actions, headers=None):
        super().__init__(*actions)
        self.headers = headers or {}
        self.is_running = threading.Event()
        self.is_running.set()

    async def handle(self, request):
        response = await super().handle(request)
        await asyncio.to_thread(self.is_running.wait, 30)
        response.headers.update({request_ids.CLUSTER_TIME: str(time.time_ns() // 10**6), **self.headers})
        return response


@pytest.fixture
def no_handover(monkeypatch):
    """Keep a call on the calling thread, however slow the machine is."""
    monkeypatch.setattr(blocking, "SLOW_S", 20)
    monkeypatch.setattr(blocking, "CONNECT_S", 20)


def test_single_call_does_not_need_the_event_loop(serve, no_handover):
    node = CurrentNode(VALUE, VALUE, problem(404, "not-found"), WRITTEN)
    with kvstore.connect(serve(node)) as client:
        client.get("k")
        unblock_loop = threading.Event()
        timed_out = []
        background_loop._loop_thread.loop.call_soon_threadsafe(lambda: timed_out.append(not unblock_loop.wait(20)))
        try:
            assert client.get("k").text == "v"
            assert client.get("missing") is None
            assert client.put("k", "v").version == "1"
            assert not timed_out
        finally:
            unblock_loop.set()


def test_event_loop_finishes_a_slow_write_without_sending_it_again(serve, monkeypatch):
    node = CurrentNode(WRITTEN)
    with kvstore.connect(serve(node), idempotent=False, timeout=30) as client:
        client.put("k", "first")
        run = client._background.run
        monkeypatch.setattr(client._background, "run", lambda work: (node.is_running.set(), run(work))[1])
        node.is_running.clear()
        value = os.urandom(1 << 19)
        assert client.put("k", "second").version == "1"
        assert client.put("k", value).version == "1"
    assert [request.body for request in node.requests] == [b"first", b"second", value]


def test_write_with_a_lost_response_is_retried_only_with_its_request_id(serve, no_handover):
    node = CurrentNode(WRITTEN, Disconnect(), WRITTEN)
    with kvstore.connect(serve(node)) as client:
        client.put("k", "first")
        client.put("k", "second")
    first, lost, retry = (request.headers["Idempotency-Key"] for request in node.requests)
    assert first.startswith(request_ids.PREFIX), "a new client learns the cluster's time before its first write"
    assert lost.startswith(request_ids.PREFIX)
    assert first != lost == retry

    node = CurrentNode(WRITTEN, Disconnect(), WRITTEN)
    with kvstore.connect(serve(node), idempotent=False) as client:
        client.put("k", "first")
        with pytest.raises(kvstore.OutcomeUnknown):
            client.put("k", "second")
    assert len(node.requests) == 2


def test_read_fails_over_when_the_first_node_does_not_respond(serve):
    first = CurrentNode(VALUE, StaySilent())
    second = CurrentNode(Respond(200, b"other", VALUE.headers))
    with kvstore.connect(serve(first, second), routing=False, timeout=30) as client:
        client.get("k")
        assert client.get("k").text == "other"


def test_signal_handler_may_use_the_client_and_interrupt_a_call(serve, no_handover):
    def signal_the_caller(_):
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        return StaySilent()

    def handler(*_):
        raise KeyboardInterrupt(client.get("k").text)

    previous_handler = signal.signal(signal.SIGUSR1, handler)
    try:
        with kvstore.connect(serve(CurrentNode(VALUE, signal_the_caller, VALUE))) as client:
            client.get("k")
            with pytest.raises(KeyboardInterrupt, match="v"):
                client.get("k")
            assert client.get("k").text == "v"
    finally:
        signal.signal(signal.SIGUSR1, previous_handler)


def test_sent_write_has_an_unknown_outcome_if_the_client_is_closed(serve, no_handover):
    def close_the_client(_):
        client.close()
        return Disconnect()

    with kvstore.connect(serve(CurrentNode(WRITTEN, close_the_client))) as client:
        client.put("k", "first")
        with pytest.raises(kvstore.OutcomeUnknown):
            client.put("k", "second")


async def test_new_connections_follow_a_changed_dns_record(monkeypatch):
    old = CurrentNode(VALUE, headers={"Connection": "close"})
    new = CurrentNode(Respond(200, b"new", VALUE.headers))
    resolve = socket.getaddrinfo
    async with serve_nodes(old, new), kvstore.connect("http://node.test:7001") as client:
        target = old
        monkeypatch.setattr(known_addresses, "DNS_CACHE_S", 0.0)
        monkeypatch.setattr(
            socket, "getaddrinfo", lambda *_: resolve("127.0.0.1", target.url.rsplit(":")[-1], type=socket.SOCK_STREAM)
        )
        assert [(await client.get("k")).text for _ in range(2)] == ["v", "v"]
        target = new
        assert (await client.get("k")).text == "new"
