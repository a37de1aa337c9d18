"""Tests that a write which races with a node's shutdown has a known outcome, however slow the client or the node is."""

import asyncio
import re
import socket
import threading
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest
import uvloop
from aiohttp import web

import kvstore
from kvstore.api.bodies.shared_calls import Call
from kvstore.api.idempotency.request_ids import CLUSTER_TIME
from kvstore.api.paths import CALLS, LIVE
from kvstore.backends.cluster.pool import liveness_probe
from kvstore.backends.cluster.pool.node_pool import NodePool
from kvstore.backends.cluster.transport import blocking, open_ports, pipeline_connection
from kvstore.backends.cluster.transport.messages import fixed_headers_for
from kvstore.server.http import server
from tests.integration.kvstore.server.http.in_process_node import WRITTEN_MS, HttpNode
from tests.integration.kvstore.server.http.probes import connections, wait_until
from tests.support import scripted_node
from tests.support.http_client import JSON

BOTH_LOOPS = True
CLIENT_HEADERS = fixed_headers_for("http://localhost")
PUT = b"PUT /v1/kv/late HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nv"
TIMEOUT_S = 30


@pytest.fixture
def other() -> scripted_node.ScriptedNode:
    """Return the node to which the client fails over."""
    return scripted_node.ScriptedNode(scripted_node.WRITTEN)


@pytest.fixture
async def endpoints(node: HttpNode, other: scripted_node.ScriptedNode) -> AsyncIterator[list[str]]:
    """Yield the endpoints of the real node and the other node."""
    async with scripted_node.serve_nodes(other) as urls:
        yield [f"http://127.0.0.1:{node.port}", *urls]


def stop_before_next_write(node: HttpNode, monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Pause the client between its check of a connection and its next write, until the node has stopped.

    Return an event that is set when that has happened.
    """
    loop = asyncio.get_running_loop()
    stopped = threading.Event()
    encode_request = blocking.encode_request

    def encode_late(call: Any, *arguments: Any) -> bytes:
        if call.method == "PUT" and not stopped.is_set():
            asyncio.run_coroutine_threadsafe(node.server.stop(TIMEOUT_S), loop).result(TIMEOUT_S)
            stopped.set()
        return encode_request(call, *arguments)

    monkeypatch.setattr(blocking, "encode_request", encode_late)
    monkeypatch.setattr(pipeline_connection, "encode_request", encode_late)
    return stopped


async def stop_and_resume_while_draining(node: HttpNode) -> None:
    """Stop the node's HTTP server, and let the paused writes finish once the server waits for them."""
    drain = node.server._dispatcher.drain
    node.server._dispatcher.drain = lambda: node.resume() or drain()
    await node.server.stop(TIMEOUT_S)


@pytest.mark.parametrize("size", [1, 1_000_000])
@pytest.mark.parametrize("client_loop", ["sync", "asyncio", "uvloop"])
@pytest.mark.alone
async def test_weak_write_on_a_connection_that_the_node_has_just_closed_goes_to_another_node(
    node: HttpNode,
    other: scripted_node.ScriptedNode,
    endpoints: list[str],
    monkeypatch: pytest.MonkeyPatch,
    client_loop: str,
    size: int,
) -> None:
    loop = asyncio.get_running_loop()

    async def arm() -> threading.Event:
        return stop_before_next_write(node, monkeypatch)

    async def write_async() -> bool:
        async with kvstore.connect(endpoints, timeout=TIMEOUT_S, routing=False) as client:
            await client.put("early", "v", consistency="weak")
            stopped = asyncio.run_coroutine_threadsafe(arm(), loop).result()
            await client.put("late", bytes(size), consistency="weak")
        return stopped.is_set()

    def write_sync() -> bool:
        with kvstore.connect(endpoints, timeout=TIMEOUT_S, routing=False) as client:
            for _ in range(3):  # The calling thread gets its own connection after the first requests.
                client.put("early", "v", consistency="weak")
            stopped = asyncio.run_coroutine_threadsafe(arm(), loop).result()
            client.put("late", bytes(size), consistency="weak")
        return stopped.is_set()

    run = uvloop.run if client_loop == "uvloop" else asyncio.run
    assert await asyncio.to_thread(write_sync if client_loop == "sync" else lambda: run(write_async()))
    assert list(node.records) == [b"early"]
    assert [request.path for request in other.requests] == ["/v1/kv/late"]


@pytest.mark.alone
async def test_weak_write_in_flight_waits_for_a_node_that_has_closed_its_port(
    node: HttpNode, other: scripted_node.ScriptedNode, endpoints: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    failed_probes = []
    probe = NodePool._probe

    async def record_probe(*arguments):
        if reason := await probe(*arguments):
            failed_probes.append(reason)
        return reason

    monkeypatch.setattr(NodePool, "_probe", record_probe)
    monkeypatch.setattr(liveness_probe, "QUIET_S", 0.01)
    monkeypatch.setattr(liveness_probe, "PROBE_INTERVAL_S", 0.01)
    async with kvstore.connect(endpoints, timeout=TIMEOUT_S, routing=False) as client:
        node.pause_commits()
        write = asyncio.create_task(client.put("k", "v", consistency="weak"))
        await node.operations.wait_for_calls(1)
        stopping = asyncio.create_task(node.server.stop(TIMEOUT_S))
        await wait_until(lambda: len(failed_probes) > 1 or write.done())
        node.resume()
        await write
        await stopping
    assert (list(node.records), other.requests) == ([b"k"], [])


async def test_request_that_the_node_has_not_read_yet_is_served_at_shutdown(
    node: HttpNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "NEW_CONNECTION_GRACE_S", TIMEOUT_S)
    loop = asyncio.get_running_loop()
    with socket.create_connection(("127.0.0.1", node.port)) as reused:
        reused.setblocking(False)
        reused.sendall(b"HEAD /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert (await loop.sock_recv(reused, 4_096)).endswith(b"\r\n\r\n")
        reused.sendall(PUT)
        await node.server.stop(TIMEOUT_S)
        assert await loop.sock_recv(reused, 12) == b"HTTP/1.1 200"


async def test_first_request_that_misses_the_grace_period_gets_503(
    node: HttpNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "NEW_CONNECTION_GRACE_S", 0)
    with socket.create_connection(("127.0.0.1", node.port), timeout=TIMEOUT_S) as late:
        await wait_until(lambda: connections(node) == 1)
        await node.server.stop(TIMEOUT_S)
        late.sendall(PUT)
        response = late.recv(4_096)
    assert response.startswith(b"HTTP/1.1 503")
    assert b'"outcome":"not-applied"' in response
    assert not node.records


async def test_streamed_response_that_ends_during_shutdown_is_followed_by_503(node: HttpNode) -> None:
    """The headers of the stream went out before the shutdown, so the client expects to reuse the connection."""
    body = msgspec.json.encode([Call("GET", "/v1/kv/a?consistency=weak", {}, b""), Call("PUT", "/v1/kv/b", {}, b"v")])
    node.pause_commits()
    reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
    writer.write(blocking.encode_request(Call("POST", CALLS, JSON, body), "", CLIENT_HEADERS, {}))
    assert b"chunked" in await reader.readuntil(b"\r\n\r\n")
    await node.operations.wait_for_calls(2)
    await stop_and_resume_while_draining(node)
    assert b"\r\n0\r\n\r\nHTTP/1.1 503" in await reader.read()
    writer.close()


@pytest.mark.parametrize("iterations", range(4))
async def test_request_that_is_told_503_at_shutdown_is_not_applied(node: HttpNode, iterations: int) -> None:
    """The connection closes after each of the event loop iterations between reading a request and starting it."""
    with socket.create_connection(("127.0.0.1", node.port), timeout=TIMEOUT_S) as late:
        await wait_until(lambda: connections(node) == 1)
        late.sendall(PUT)
        for _ in range(iterations):
            await asyncio.sleep(0)
        node.server._listener.close_idle()
        await node.server.stop(TIMEOUT_S)
        assert (late.recv(12), list(node.records)) in [(b"HTTP/1.1 503", []), (b"HTTP/1.1 200", [b"late"])]


@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
@pytest.mark.alone
async def test_weak_write_is_not_lost_on_a_connection_that_the_node_never_accepts(
    other: scripted_node.ScriptedNode, monkeypatch: pytest.MonkeyPatch, is_async: bool
) -> None:
    """The first node acts like a closing port: it resets the last connection once its first request has arrived."""
    is_closing = False
    reset: list[str] = []

    class ClosingNode(scripted_node.ScriptedNode):
        async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
            if is_closing:
                reset.append(request.method)
                port.close()
                request.transport.abort()
                return web.Response()
            response = await super().handle(request)
            response.headers[CLUSTER_TIME] = str(WRITTEN_MS)
            response.force_close()
            return response

    def write_sync(urls: list[str]) -> None:
        nonlocal is_closing
        with kvstore.connect(urls, timeout=TIMEOUT_S, routing=False) as client:
            client.put("early", "v", consistency="weak")
            is_closing = True
            client.put("late", "v", consistency="weak")

    # The client still trusts the node when it chooses the node, and no longer when it has connected.
    monkeypatch.setattr(liveness_probe, "QUIET_S", TIMEOUT_S)
    monkeypatch.setattr(open_ports, "OPEN_S", 0)
    closing = web.Server(ClosingNode(scripted_node.WRITTEN).handle)
    port = await asyncio.get_running_loop().create_server(closing, "127.0.0.1", 0)
    async with port, scripted_node.serve_nodes(other) as (other_url,):
        urls = [f"http://127.0.0.1:{port.sockets[0].getsockname()[1]}", other_url]
        if is_async:
            async with kvstore.connect(urls, timeout=TIMEOUT_S, routing=False) as client:
                await client.put("early", "v", consistency="weak")
                is_closing = True
                await client.put("late", "v", consistency="weak")
        else:
            await asyncio.to_thread(write_sync, urls)
    assert reset == ["GET"]
    assert [request.path for request in other.requests] == ["/v1/kv/late"]


@pytest.mark.parametrize("probe_response", [b"", b"HTTP/1.0 404 Not Found\r\n\r\n"], ids=["dropped", "rejected"])
@pytest.mark.alone
async def test_weak_write_passes_a_proxy_that_does_not_forward_probes(
    monkeypatch: pytest.MonkeyPatch, probe_response: bytes
) -> None:
    class Proxy(scripted_node.ScriptedNode):
        async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
            if request.path != LIVE:
                return await super().handle(request)
            request.transport.write(probe_response)
            request.transport.close()
            return web.Response()

    monkeypatch.setattr(open_ports, "OPEN_S", 0)  # Every new connection needs a probe, as it does on a slow network.
    proxies = [Proxy(scripted_node.WRITTEN), Proxy(scripted_node.WRITTEN)]
    async with (
        scripted_node.serve_nodes(*proxies) as urls,
        kvstore.connect(urls, timeout=TIMEOUT_S, routing=False) as client,
    ):
        await client.put("k", "v", consistency="weak")
    assert [request.path for proxy in proxies for request in proxy.requests] == ["/v1/kv/k"]


@pytest.mark.alone
async def test_synchronous_client_on_a_slow_network_does_not_connect_for_every_weak_write(
    node: HttpNode, endpoints: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def write() -> None:
        with kvstore.connect(endpoints, timeout=TIMEOUT_S, routing=False) as client:
            for _ in range(10):
                client.put("k", "v", consistency="weak")

    monkeypatch.setattr(open_ports, "OPEN_S", 0)
    monkeypatch.setattr(liveness_probe, "QUIET_S", TIMEOUT_S)
    await asyncio.to_thread(write)
    assert node.server._listener.opened < 5


def test_client_relies_on_an_open_port_for_less_than_the_notice_period() -> None:
    assert open_ports.OPEN_S < server.NOTICE_S


async def test_no_503_follows_a_response_that_closes_the_connection(node: HttpNode) -> None:
    """aiohttp's client rejects a response with "Connection: close" if more bytes arrive together with it."""
    node.pause_commits()
    reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
    writer.write(blocking.encode_request(Call("PUT", "/v1/kv/k", {}, b"v"), "", CLIENT_HEADERS, {}))
    await node.operations.wait_for_calls(1)
    await stop_and_resume_while_draining(node)
    assert re.findall(rb"HTTP/1.1 \d+", await reader.read()) == [b"HTTP/1.1 200"]
    writer.close()
