"""Tests of clients that wait for a lock: disconnects, admission limits, and shutdown."""

import asyncio
import contextlib
import json
import socket
from collections.abc import Callable
from typing import Any, cast

import pytest

from kvstore.cluster.model.locks.outcomes import AcquireOutcome, WaiterConnection
from kvstore.cluster.model.locks.state import LockRequest
from kvstore.server.http.connections.connection import ServerConnection
from kvstore.server.http.connections.waiting_client import TCP_KEEPALIVE_OPTIONS, WaitingClient
from tests.integration.kvstore.server.http.in_process_node import HttpNode, HttpResponse, StartNode
from tests.integration.kvstore.server.http.probes import metric, wait_until
from tests.integration.kvstore.server.http.raw_http import Stream, reset, status_of


def waiting_clients(node: HttpNode) -> list[WaitingClient]:
    """Return the client connection that the HTTP server passed to each acquire call."""
    return [call[5] for call in node.locks.calls if call[0] == "acquire"]


def acquire_request(owner: str, wait: str = "5m") -> bytes:
    body = json.dumps({"owner": owner, "wait": wait}).encode()
    raw_headers = "POST /v1/locks/l HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: "
    return f"{raw_headers}{len(body)}\r\n\r\n".encode() + body


async def acquire(node: HttpNode, owner: str = "w1", **body: Any) -> HttpResponse:
    return await node.request("POST", "/v1/locks/l", json={"owner": owner} | body)


async def release(node: HttpNode, token: str) -> HttpResponse:
    return await node.request("DELETE", "/v1/locks/l", headers={"KV-Lock-Token": token})


async def join_queue(node: HttpNode, owner: str, position: int = 1) -> Stream:
    streams = await asyncio.open_connection("127.0.0.1", node.port)
    streams[1].write(acquire_request(owner))
    await node.wait_for_lock_waiters("l", position)
    return streams


async def read_json_response(reader: asyncio.StreamReader) -> tuple[int, Any]:
    async with asyncio.timeout(10):
        raw_headers = await reader.readuntil(b"\r\n\r\n")
        length = int(raw_headers.lower().partition(b"content-length: ")[2].split(b"\r\n")[0])
        return status_of(raw_headers), json.loads(await reader.readexactly(length))


def close(writer: asyncio.StreamWriter) -> None:
    writer.close()


def half_close(writer: asyncio.StreamWriter) -> None:
    writer.write_eof()


@pytest.mark.parametrize("leave", [close, reset, half_close])
async def test_disconnected_waiter_leaves_the_queue_at_once(
    node: HttpNode, leave: Callable[[asyncio.StreamWriter], None]
) -> None:
    held = (await acquire(node)).json
    _, gone = await join_queue(node, "w2")
    reader, writer = await join_queue(node, "w3", position=2)
    leave(gone)
    await node.wait_for_lock_waiters("l", 1)
    await wait_until(lambda: metric(node, "kvstore_lock_waiters") == 1)
    assert metric(node, 'kvstore_lock_requests_total{operation="acquire",outcome="gone"}') == 1
    assert (await release(node, held["token"])).status == 200
    status, granted = await read_json_response(reader)
    assert (status, granted["owner"]) == (201, "w3")
    writer.close()
    gone.close()
    await wait_until(lambda: metric(node, "kvstore_lock_waiters") == 0)
    assert metric(node, "kvstore_requests_in_flight") == 0


async def test_grant_to_a_disconnected_client_is_released(node: HttpNode, monkeypatch: pytest.MonkeyPatch) -> None:
    real_acquire = node.locks.acquire

    async def acquire_after_disconnect(
        name: str, lock_request: LockRequest, wait_s: float, timeout_s: float, client: WaiterConnection, *_
    ) -> AcquireOutcome:
        disconnected = asyncio.Event()
        client.on_disconnect(disconnected.set)
        await disconnected.wait()
        return await real_acquire(name, lock_request, 0, timeout_s, cast(WaiterConnection, AlwaysConnected()))

    class AlwaysConnected:
        is_connected = True

        def on_disconnect(self, callback: Callable[[], None]) -> None: ...

    monkeypatch.setattr(node.locks, "acquire", acquire_after_disconnect)
    _, writer = await asyncio.open_connection("127.0.0.1", node.port)
    writer.write(acquire_request("w1"))
    await wait_until(lambda: metric(node, "kvstore_lock_waiters") == 1)
    writer.close()
    await wait_until(lambda: metric(node, "kvstore_lock_waiters") == 0)
    await wait_until(lambda: [call[0] for call in node.locks.calls] == ["acquire", "release"])
    assert (await node.request("GET", "/v1/locks/l")).status == 404


async def test_disconnect_callbacks_do_not_carry_over_to_the_next_request(node: HttpNode) -> None:
    calls: list[str] = []
    reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
    writer.write(acquire_request("w1"))
    assert (await read_json_response(reader))[0] == 201
    first = waiting_clients(node)[0]
    assert not first.is_connected
    first.on_disconnect(lambda: calls.append("called at once, because the first request has ended"))
    connection = cast(ServerConnection, next(iter(node.server._listener.connections)))
    assert connection.waiting_client is None
    writer.write(acquire_request("w2"))
    await node.wait_for_lock_waiters("l", 1)
    second = waiting_clients(node)[1]
    second.on_disconnect(lambda: calls.append("the second request was disconnected"))
    assert second.is_connected
    assert connection.waiting_client is second
    writer.close()
    await wait_until(lambda: len(calls) == 2)
    assert calls == ["called at once, because the first request has ended", "the second request was disconnected"]
    assert not second.is_connected


async def test_disconnect_callback_is_not_called_after_the_response(node: HttpNode) -> None:
    held = (await acquire(node)).json
    reader, writer = await join_queue(node, "w2")
    calls: list[int] = []
    waiting_clients(node)[-1].on_disconnect(lambda: calls.append(1))
    await release(node, held["token"])
    assert (await read_json_response(reader))[0] == 201
    writer.write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
    assert (await read_json_response(reader))[0] == 200
    assert await reader.read() == b""
    writer.close()
    await wait_until(lambda: metric(node, "kvstore_http_connections") == 1)  # Only node.session remains.
    assert calls == []


async def test_failing_disconnect_callback_does_not_affect_other_callbacks(node: HttpNode) -> None:
    await acquire(node)
    _, writer = await join_queue(node, "w2")
    calls: list[int] = []
    waiting_clients(node)[-1].on_disconnect(lambda: 1 / 0)
    waiting_clients(node)[-1].on_disconnect(lambda: calls.append(1))
    writer.close()
    await wait_until(lambda: calls == [1])
    await wait_until(lambda: metric(node, "kvstore_http_connections") == 1)


async def test_requests_pipelined_after_a_lock_wait_are_served_after_it(node: HttpNode) -> None:
    held = (await acquire(node)).json
    reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
    writer.write(acquire_request("w2") + b"GET /v1/locks/l HTTP/1.1\r\nHost: localhost\r\n\r\n")
    await node.wait_for_lock_waiters("l", 1)
    await release(node, held["token"])
    (first, granted) = await read_json_response(reader)
    (second, shown) = await read_json_response(reader)
    assert (first, second) == (201, 200)
    assert (shown["holder"], shown["fence"]) == ("w2", granted["fence"])
    writer.close()


PIPELINED = [
    b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n" * 100,
    b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000\r\n\r\n" + b"x" * 900_000,
]


@pytest.mark.parametrize("pipelined", PIPELINED, ids=["many", "large"])
@pytest.mark.parametrize("in_one_write", [True, False])
async def test_waiter_that_pipelines_too_much_data_is_disconnected(
    node: HttpNode, pipelined: bytes, in_one_write: bool
) -> None:
    """The server would have to stop reading from the connection, and could then no longer notice a disconnect."""
    await acquire(node)
    reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
    writer.write(acquire_request("w2") + pipelined if in_one_write else acquire_request("w2"))
    if not in_one_write:
        await node.wait_for_lock_waiters("l", 1)
        writer.write(pipelined)
    with contextlib.suppress(ConnectionResetError):
        async with asyncio.timeout(10):
            assert await reader.read() == b""
    await wait_until(lambda: metric(node, "kvstore_lock_waiters") == 0)
    assert await node.lock_waiters("l") == 0
    writer.close()


async def test_any_number_of_acquires_without_a_wait_can_be_pipelined(node: HttpNode) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
    writer.write(acquire_request("w1", "0") * 100)
    statuses = [(await read_json_response(reader))[0] for _ in range(100)]
    assert statuses == [201] + [409] * 99
    writer.close()


async def test_waiter_does_not_count_as_a_request_in_flight(start_node: StartNode) -> None:
    node = await start_node(requests_in_flight_max=1)
    held = (await acquire(node)).json
    waiting = [await join_queue(node, f"w{position}", position) for position in range(1, 6)]
    assert metric(node, "kvstore_lock_waiters") == 5
    assert metric(node, "kvstore_requests_in_flight") == 0
    assert metric(node, "kvstore_body_bytes_in_flight") == 0
    assert (await node.request("GET", "/v1/kv/k")).status == 404
    assert (await release(node, held["token"])).status == 200
    assert (await read_json_response(waiting[0][0]))[0] == 201
    for _, writer in waiting:
        writer.close()


async def test_number_of_waiters_is_limited(node: HttpNode, monkeypatch: pytest.MonkeyPatch) -> None:
    await acquire(node)
    monkeypatch.setattr(node.server.service.overload.waiters, "count_max", 2)
    waiting = [await join_queue(node, f"w{position}", position) for position in (1, 2)]
    rejected = await acquire(node, wait="1s")
    assert (rejected.status, rejected.json["code"], rejected.json["outcome"]) == (503, "overloaded", "not-applied")
    assert rejected.headers["Retry-After"]
    assert (await acquire(node)).status == 409
    for _, writer in waiting:
        writer.close()
    await wait_until(lambda: metric(node, "kvstore_lock_waiters") == 0)
    assert (await acquire(node, wait="1ms")).status == 409


async def test_a_quarter_of_the_connections_is_reserved_for_clients_that_do_not_wait(start_node: StartNode) -> None:
    assert (await start_node(connections_max=400)).server.service.overload.waiters.count_max == 300


async def test_shutdown_ends_all_waits_at_once(node: HttpNode) -> None:
    await acquire(node)
    waiting = [await join_queue(node, f"w{position}", position) for position in range(1, 4)]
    async with asyncio.timeout(5):
        await node.server.stop(60)
    for reader, writer in waiting:
        status, problem = await read_json_response(reader)
        assert (status, problem["code"], problem["outcome"]) == (503, "quorum-unavailable", "not-applied")
        assert "(it is stopping). Nothing was changed. Try another node." in problem["detail"]
        assert await reader.read() == b""
        writer.close()


async def test_stopping_node_accepts_no_new_waiters(node: HttpNode) -> None:
    await acquire(node)
    node.operations.hold_outcomes()
    pipelined_reader, pipelined = await asyncio.open_connection("127.0.0.1", node.port)
    pipelined.write(b"GET /v1/kv/k HTTP/1.1\r\nHost: localhost\r\n\r\n" + acquire_request("w2"))
    slow_reader, slow = await asyncio.open_connection("127.0.0.1", node.port)
    slow.write(acquire_request("w3")[:-10])
    await node.operations.wait_for_calls(1)
    await wait_until(lambda: metric(node, "kvstore_requests_in_flight") == 2)
    stopping = asyncio.create_task(node.server.stop(10))
    await asyncio.sleep(0)
    slow.write(acquire_request("w3")[-10:])
    status, problem = await read_json_response(slow_reader)
    assert (status, problem["code"], problem["outcome"]) == (503, "quorum-unavailable", "not-applied")
    assert "accepts no lock waiters" in problem["detail"]
    node.resume()
    assert (await read_json_response(pipelined_reader))[0] == 404
    assert await pipelined_reader.read() == b""  # The pipelined lock request never started.
    await stopping
    assert len(waiting_clients(node)) == 1
    slow.close()
    pipelined.close()


async def test_lock_wait_is_not_counted_as_request_latency(node: HttpNode) -> None:
    await acquire(node)
    assert (await acquire(node, owner="w2", wait="60ms")).status == 409
    assert metric(node, 'kvstore_request_seconds_count{level="",method="POST"}') == 1
    assert metric(node, 'kvstore_requests_total{level="",method="POST",status="409"}') == 1
    assert metric(node, "kvstore_lock_wait_seconds_count") == 1
    assert 0.05 < metric(node, "kvstore_lock_wait_seconds_sum") < 10


@pytest.mark.skipif(not hasattr(socket, "TCP_KEEPIDLE"), reason="this platform does not have TCP_KEEPIDLE")
async def test_connection_of_a_waiter_uses_tcp_keepalive(node: HttpNode) -> None:
    await acquire(node)
    _, writer = await join_queue(node, "w2")
    connections = [cast(ServerConnection, candidate) for candidate in node.server._listener.connections]
    transport = next(candidate.transport for candidate in connections if candidate.waiting_client is not None)
    assert transport is not None
    peer = transport.get_extra_info("socket")
    for name in ("TCP_KEEPIDLE", "TCP_KEEPINTVL", "TCP_KEEPCNT"):
        assert peer.getsockopt(socket.IPPROTO_TCP, getattr(socket, name)) == TCP_KEEPALIVE_OPTIONS[name]
    writer.close()


@pytest.mark.skipif(not hasattr(socket, "TCP_KEEPIDLE"), reason="this platform does not have TCP_KEEPIDLE")
async def test_tcp_keepalive_is_set_up_once_for_each_connection(node: HttpNode) -> None:
    held = (await acquire(node)).json
    reader, writer = await join_queue(node, "w2")
    connections = [cast(ServerConnection, candidate) for candidate in node.server._listener.connections]
    transport = next(candidate.transport for candidate in connections if candidate.waiting_client is not None)
    assert transport is not None
    await release(node, held["token"])
    assert (await read_json_response(reader))[0] == 201
    peer = transport.get_extra_info("socket")
    peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 77)

    writer.write(acquire_request("w3"))
    await node.wait_for_lock_waiters("l", 1)
    assert peer.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    assert peer.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 77
    writer.close()


async def test_free_lock_is_granted_even_if_that_takes_longer_than_the_wait(node: HttpNode) -> None:
    node.pause_commits()
    acquiring = asyncio.create_task(node.request("POST", "/v1/locks/l?timeout=30s", json={"owner": "a", "wait": "1ms"}))
    waiters = node.cluster.locks.proxy._waiters
    await wait_until(lambda: any(waiter.is_wait_over for waiter in waiters.values()))
    node.resume()
    assert (await acquiring).status == 201
    rejected = (await acquire(node, "b", wait="1ms")).json
    assert (rejected["code"], rejected["holder"]) == ("lock-held", "a")
