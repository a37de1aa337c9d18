"""Tests of the fast path, which serves plain reads and writes without a task. Clients must not see any difference."""

import asyncio
import contextlib
import json
import re
import socket
from collections.abc import Callable

import pytest

from kvstore.cluster.model.requests import WriteOk, WriteOutcome
from kvstore.server.http.connections import connection
from kvstore.server.http.connections.connection import ServerConnection
from tests.integration.kvstore.server.http.in_process_node import STORED_VERSION, HttpNode, StartNode
from tests.integration.kvstore.server.http.probes import (
    body_bytes,
    connections,
    in_flight,
    is_live,
    metric,
    record_tasks,
    wait_until,
)
from tests.integration.kvstore.server.http.raw_http import (
    CLOSE,
    GET,
    LIVEZ,
    VERSION_AND_HOST,
    Stream,
    connect,
    exchange,
    put,
    read_response,
    reset,
    send,
    send_and_hold,
    status_of,
)
from tests.support.write_requests import WriteRequest

BOTH_LOOPS = True
LARGE = b"v" * (12 << 20)
"""A value that is larger than the send buffer and the receive buffer of a connection together."""


def only_connection(node: HttpNode) -> ServerConnection:
    (server_connection,) = node.server._listener.open
    return server_connection


# -- which requests take the fast path -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("request_bytes", "status"),
    [
        (GET, 200),
        (b"HEAD /v1/kv/k" + VERSION_AND_HOST + b"\r\n", 200),
        (b"GET /v1/kv/k?consistency=weak" + VERSION_AND_HOST + b"If-None-Match: *\r\n\r\n", 304),
        (b"GET /v1/kv/absent" + VERSION_AND_HOST + b"\r\n", 404),
        (b"GET /v1/kv/%zz" + VERSION_AND_HOST + b"\r\n", 400),
        (put(b"new", b"value"), 200),
        (put(b"new", b""), 200),
        (put(b"new?consistency=weak", b"v" * 10_000), 200),
        (put(b"k", b"v", b"If-None-Match: *\r\n"), 412),
    ],
)
async def test_plain_read_or_write_with_cached_headers_creates_no_task(
    node: HttpNode, request_bytes: bytes, status: int
) -> None:
    await node.store(b"k", b"1")
    stream = await connect(node)
    await send(stream, re.sub(b"/v1/kv/[a-z]+", b"/v1/kv/%zz", request_bytes))
    with record_tasks() as tasks:
        assert (await send(stream, request_bytes)).status == status
    assert tasks == []


async def connect_with_request_waiting(node: HttpNode, request: bytes) -> Stream:
    """Open a connection and send its first request before the server has accepted the connection."""
    client = socket.create_connection(("127.0.0.1", node.port))
    client.sendall(request)
    return await asyncio.open_connection(sock=client)


async def test_first_request_of_a_connection_can_take_the_fast_path(node: HttpNode) -> None:
    warm = await connect(node)
    await send(warm, put(b"k", b"v"))
    with record_tasks() as tasks:
        stream = await connect_with_request_waiting(node, put(b"k", b"v"))
        assert (await read_response(stream)).status == 200
    assert [name for name in tasks if "handle_request" in name] == []
    assert [(await send(stream, request)).status for request in (put(b"k", b"v"), GET, put(b"k", b"v"))] == [200] * 3


@pytest.mark.parametrize("disconnects", [False, True])
async def test_pipelined_requests_wait_for_a_first_request_on_the_fast_path(node: HttpNode, disconnects: bool) -> None:
    warm = await connect(node)
    await send(warm, put(b"k", b"v"))
    call_count = len(node.operations.requests)
    node.pause_commits()
    stream = await connect_with_request_waiting(node, put(b"k", b"v"))
    await node.operations.wait_for_calls(call_count + 1)
    stream[1].write(GET + LIVEZ)
    if disconnects:
        reset(stream[1])
        await wait_until(lambda: connections(node) == 1)
        node.resume()
        await wait_until(lambda: in_flight(node) == 0)
        return
    await send(warm, LIVEZ)  # Give the server time to read the pipelined requests.
    assert len(node.operations.requests) == call_count + 1
    node.resume()
    assert [(await read_response(stream)).status for _ in range(3)] == [200] * 3


class RecordingTransport(asyncio.Transport):
    """A transport that records the bytes written to it."""

    def __init__(self) -> None:
        super().__init__()
        self.written: list[bytes] = []

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.written.append(bytes(data))

    def is_closing(self) -> bool:
        return False

    def close(self) -> None: ...


async def test_aiohttp_task_does_not_start_a_second_request_while_the_first_is_in_flight(node: HttpNode) -> None:
    warm = await connect(node)
    await send(warm, put(b"k", b"v"))
    call_count = len(node.operations.requests)
    node.operations.hold_outcomes()
    server_connection = node.server._listener()
    transport = RecordingTransport()
    server_connection.connection_made(transport)
    server_connection.data_received(put(b"k", b"v"))
    server_connection.data_received(LIVEZ)
    await node.operations.wait_for_calls(call_count + 1)
    await send(warm, LIVEZ)  # Let many event loop iterations pass.
    assert transport.written == []
    node.resume()
    await wait_until(lambda: len(transport.written) >= 2)
    assert b"ETag" in transport.written[0]
    assert b"ETag" not in transport.written[1]
    server_connection.connection_lost(None)


@pytest.mark.parametrize(
    ("request_bytes", "status"),
    [
        (LIVEZ, 200),
        (b"GET /v1/locks" + VERSION_AND_HOST + b"\r\n", 200),
        (b"POST /v1/kv/k" + VERSION_AND_HOST + b"\r\n", 405),
        (b"GET /v1/kv/k" + VERSION_AND_HOST + b'KV-Fence: "l"; 1\r\n\r\n', 400),
        (put(b"k", b"v", b'KV-Fence: "l"; 1\r\n'), 400),
        (put(b"k", b"v", b"Expect: 200-ok\r\n"), 417),
        (b"GET /v1/kv/k" + VERSION_AND_HOST + b"Connection: upgrade\r\nUpgrade: websocket\r\n\r\n", 200),
        (b"noise\r\n\r\n", 400),
    ],
)
async def test_other_requests_are_handled_by_an_aiohttp_task(node: HttpNode, request_bytes: bytes, status: int) -> None:
    await node.store(b"k", b"1")
    stream = await connect(node)
    with record_tasks() as tasks:
        assert (await send(stream, request_bytes)).status == status
    assert tasks == ["RequestHandler._handle_request"]


async def test_requests_that_arrive_in_one_read_get_one_task_each(node: HttpNode) -> None:
    stream = await connect(node)
    with record_tasks() as tasks:
        assert (await send(stream, put(b"k", b"1") + GET)).status == 200
        assert (await read_response(stream)).body == b"1"
    assert len(tasks) == 2


async def test_request_whose_body_arrives_later_gets_a_task(node: HttpNode) -> None:
    stream = await connect(node)
    request = put(b"k", b"hello")
    with record_tasks() as tasks:
        stream[1].write(request[:-3])
        await wait_until(lambda: in_flight(node) == 1)
        assert (await send(stream, request[-3:])).status == 200
    assert tasks == ["RequestHandler._handle_request"]
    assert node.records[b"k"].value == b"hello"


@pytest.mark.parametrize("expect_header", [b"", b"Expect: 100-continue\r\n"])
async def test_fast_path_and_aiohttp_can_alternate_on_one_connection(node: HttpNode, expect_header: bytes) -> None:
    stream = await connect(node)
    for number in range(3):
        assert (await send(stream, put(b"k", b"%d" % number))).status == 200
        assert (await send(stream, b"DELETE /v1/kv/other" + VERSION_AND_HOST + expect_header + b"\r\n")).status == 200
        assert (await send(stream, GET)).body == b"%d" % number


async def test_fast_path_still_works_after_a_declined_upgrade(node: HttpNode) -> None:
    await node.store(b"k", b"1")
    stream = await connect(node)
    upgrade = b"GET /v1/kv/k" + VERSION_AND_HOST + b"Connection: upgrade\r\nUpgrade: websocket\r\n\r\n"
    assert (await send(stream, upgrade)).body == b"1"
    with record_tasks() as tasks:
        assert (await send(stream, GET)).body == b"1"
    assert tasks == []


# -- pipelining ------------------------------------------------------------------------------------------------------


async def test_pipelined_requests_wait_for_the_request_in_flight(node: HttpNode) -> None:
    stream = await send_and_hold(node, put(b"k", b"1"))
    stream[1].write(GET)
    assert await is_live(node)
    stream[1].write(put(b"k", b"2") + GET)
    assert await is_live(node)
    assert len(node.operations.requests) == 1
    node.resume()
    responses = [await read_response(stream) for _ in range(4)]
    assert [status for status, _, _ in responses] == [200] * 4
    assert [responses[1][2], responses[3][2]] == [b"1", b"2"]


async def test_many_pipelined_and_sequential_requests_are_served_in_order(node: HttpNode) -> None:
    stream = await send_and_hold(node, put(b"k0", b"0"))
    stream[1].write(b"".join(put(b"k%d" % number, b"%d" % number) for number in range(1, 100)))
    assert await is_live(node)
    node.resume()
    for number in range(100):
        assert (b'"key":"k%d"' % number) in (await read_response(stream)).body
    with record_tasks() as tasks:
        for number in range(100):
            assert (await send(stream, b"GET /v1/kv/k%d" % number + VERSION_AND_HOST + b"\r\n")).body == b"%d" % number
    assert tasks == []
    stream[1].write(GET.replace(b"/k ", b"/k7 ") * 100)
    assert [(await read_response(stream)).body for _ in range(100)] == [b"7"] * 100
    seen = [request.key for request in node.operations.requests[:100]]
    assert seen == [b"k%d" % number for number in range(100)]


async def test_request_can_arrive_one_byte_at_a_time(node: HttpNode) -> None:
    stream = await connect(node)
    for byte in put(b"k", b"hello") + GET:
        stream[1].write(bytes((byte,)))
        for _ in range(3):
            await asyncio.sleep(0)
    assert (await read_response(stream)).status == 200
    assert (await read_response(stream)).body == b"hello"


async def test_partial_request_after_a_complete_one_is_kept_until_the_rest_arrives(node: HttpNode) -> None:
    stream = await connect(node)
    half = len(GET) // 2
    assert (await send(stream, put(b"k", b"1") + GET[:half])).status == 200
    assert (await send(stream, GET[half:] + GET[:half])).body == b"1"
    assert (await send(stream, GET[half:])).body == b"1"
    with record_tasks() as tasks:
        assert (await send(stream, GET)).body == b"1"
    assert tasks == []


async def test_chunked_body_is_reassembled(node: HttpNode) -> None:
    raw_headers = b"PUT /v1/kv/k" + VERSION_AND_HOST + b"Transfer-Encoding: chunked\r\n\r\n"
    stream = await connect(node)
    assert (await send(stream, raw_headers + b"3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n")).status == 200
    assert node.records[b"k"].value == b"abcde"


async def test_malformed_pipelined_request_is_rejected_after_the_earlier_response(node: HttpNode) -> None:
    stream = await send_and_hold(node, put(b"k", b"1"))
    stream[1].write(b"GET /v1/kv/a b HTTP/1.1\r\nHost: localhost\r\n\r\n")
    assert await is_live(node)
    node.resume()
    assert (await read_response(stream)).status == 200
    status, raw_headers, body = await read_response(stream)
    assert (status, b"%20" in body, b"\r\nConnection: close\r\n" in raw_headers) == (400, True, True)
    assert b"\r\nKV-Receipt: " in raw_headers
    assert await stream[0].read() == b""
    assert node.records[b"k"].value == b"1"


# -- closing connections ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_held", [False, True])
@pytest.mark.parametrize(
    ("request_bytes", "connection_header", "stays_open"),
    [
        (GET, b"", True),
        (b"GET /v1/kv/k" + VERSION_AND_HOST + CLOSE + b"\r\n", b"Connection: close", False),
        (put(b"k", b"2", CLOSE), b"Connection: close", False),
        (b"HEAD /v1/kv/k" + VERSION_AND_HOST + CLOSE + b"\r\n", b"Connection: close", False),
        (b"GET /v1/kv/k HTTP/1.0\r\nHost: localhost\r\n\r\n", b"Connection: close", False),
        (
            b"GET /v1/kv/k HTTP/1.0\r\nHost: localhost\r\nConnection: keep-alive\r\n\r\n",
            b"Connection: keep-alive",
            True,
        ),
    ],
)
async def test_connection_stays_open_or_closes_as_the_request_asks(
    node: HttpNode, request_bytes: bytes, connection_header: bytes, stays_open: bool, is_held: bool
) -> None:
    await node.store(b"k", b"1")
    if is_held:
        stream = await send_and_hold(node, request_bytes)
        node.resume()
    else:
        stream = await connect(node)
        stream[1].write(request_bytes)
    status, raw_headers, _ = await read_response(stream, request_bytes.startswith(b"HEAD"))
    assert status == 200
    assert [line for line in raw_headers.split(b"\r\n") if line.startswith(b"Connection:")] == [connection_header][
        : len(connection_header)
    ]
    if stays_open:
        assert (await send(stream, GET)).status == 200
    else:
        async with asyncio.timeout(10):
            assert await stream[0].read() == b""
        await wait_until(lambda: connections(node) == 0)


async def test_request_pipelined_after_connection_close_is_not_executed(node: HttpNode) -> None:
    stream = await send_and_hold(node, put(b"k", b"1", CLOSE))
    stream[1].write(put(b"behind", b"2"))
    assert await is_live(node)
    node.resume()
    assert (await read_response(stream)).status == 200
    with contextlib.suppress(ConnectionResetError):
        assert await stream[0].read() == b""
    assert await is_live(node)
    assert list(node.records) == [b"k"]


async def test_write_completes_and_frees_its_resources_after_the_client_disconnects(
    node: HttpNode, caplog: pytest.LogCaptureFixture
) -> None:
    stream = await send_and_hold(node, put(b"k", b"hello"))
    assert (in_flight(node), body_bytes(node), connections(node)) == (1, 5, 1)
    reset(stream[1])
    await wait_until(lambda: connections(node) == 0)
    assert (in_flight(node), body_bytes(node)) == (1, 5)
    node.resume()
    await wait_until(lambda: in_flight(node) == 0)
    assert body_bytes(node) == 0
    assert node.records[b"k"].value == b"hello"
    assert await is_live(node)
    assert not caplog.records


async def test_busy_connection_is_not_evicted(start_node: StartNode) -> None:
    node = await start_node(connections_max=2)
    stream = await send_and_hold(node, put(b"k", b"1"))
    others = [await asyncio.open_connection("127.0.0.1", node.port) for _ in range(4)]
    await wait_until(lambda: metric(node, "kvstore_http_connections_refused_total") == 3)
    node.resume()
    assert (await read_response(stream)).status == 200
    for _, writer in others:
        writer.close()
    others = [await asyncio.open_connection("127.0.0.1", node.port) for _ in range(4)]
    async with asyncio.timeout(10):
        assert await stream[0].read() == b"", "the connection should be evicted once it is idle"
    for _, writer in others:
        writer.close()


@pytest.mark.parametrize("is_first", [False, True])
async def test_busy_connection_is_not_closed_by_the_idle_timeout(
    node: HttpNode, is_first: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    idle_checks = 0
    close_if_idle = ServerConnection.close_if_idle

    def count(server_connection: ServerConnection) -> None:
        nonlocal idle_checks
        idle_checks += 1
        close_if_idle(server_connection)

    monkeypatch.setattr(connection, "KEEP_ALIVE_S", 0.05)
    monkeypatch.setattr(connection, "FIRST_REQUEST_S", 0.05)
    monkeypatch.setattr(ServerConnection, "close_if_idle", count)
    (await connect(node))[1].close()
    await wait_until(lambda: connections(node) == 0)
    node.pause_commits()
    stream = await connect_with_request_waiting(node, put(b"k", b"1", b"X-New: 1\r\n" if is_first else b""))
    await node.operations.wait_for_calls(1)
    so_far = idle_checks
    await wait_until(lambda: idle_checks >= so_far + 3)
    assert connections(node) == 1
    node.resume()
    assert (await read_response(stream)).status == 200
    async with asyncio.timeout(10):
        assert await stream[0].read() == b"", "the connection should be closed once it is idle"


async def test_response_restarts_the_idle_timeout(node: HttpNode) -> None:
    stream = await connect(node)
    server_connection = only_connection(node)
    now = asyncio.get_running_loop().time
    for request in (GET, LIVEZ):
        sent_s = now()
        await wait_until(lambda sent_s=sent_s: now() > sent_s)
        await send(stream, request)
        assert server_connection.idle_since_s is not None
        assert server_connection.idle_since_s > sent_s


# -- shutdown --------------------------------------------------------------------------------------------------------


async def test_shutdown_waits_for_requests_in_flight_and_then_closes_connections(node: HttpNode) -> None:
    stream = await send_and_hold(node, put(b"k", b"1"))
    idle = await connect(node)
    stopping = asyncio.create_task(node.server.stop(30))
    async with asyncio.timeout(10):
        assert await idle[0].read() == b""
    assert not stopping.done()
    stream[1].write(GET)
    node.resume()
    status, raw_headers, _ = await read_response(stream)
    assert (status, b"\r\nConnection: close\r\n" in raw_headers) == (200, True)
    with contextlib.suppress(ConnectionResetError):
        assert await stream[0].read() == b""
    async with asyncio.timeout(10):
        await stopping
    assert node.records[b"k"].value == b"1"


@pytest.mark.parametrize("has_responded", [False, True])
@pytest.mark.alone
async def test_shutdown_lets_a_client_read_its_last_response(node: HttpNode, has_responded: bool) -> None:
    await node.store(b"k", LARGE)
    stream = await send_and_hold(node, GET)
    if has_responded:
        node.resume()
        await wait_until(lambda: in_flight(node) == 0)
    stopping = asyncio.create_task(node.server.stop(30))
    await asyncio.sleep(0)
    if not has_responded:
        node.resume()
        await wait_until(lambda: in_flight(node) == 0)
    for _ in range(100):
        await asyncio.sleep(0)
    assert not stopping.done()
    assert (await read_response(stream)).body == LARGE
    async with asyncio.timeout(10):
        assert await stream[0].read() == b""
        await stopping


@pytest.mark.alone
async def test_request_can_still_finish_in_the_grace_period_after_the_drain_timeout(node: HttpNode) -> None:
    stream = await send_and_hold(node, put(b"k", b"1"))
    stopping = asyncio.create_task(node.server.stop(0))
    for _ in range(100):
        await asyncio.sleep(0)
    assert not stopping.done()
    node.resume()
    assert (await read_response(stream)).status == 200
    async with asyncio.timeout(10):
        await stopping


# -- clients that do not read ----------------------------------------------------------------------------------------


async def connect_without_reading(node: HttpNode, *requests: bytes) -> Stream:
    """Send requests from a client that has a small receive buffer and does not read the responses."""
    peer = socket.socket()
    peer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    peer.setblocking(False)
    await asyncio.get_running_loop().sock_connect(peer, ("127.0.0.1", node.port))
    reader, writer = await asyncio.open_connection(sock=peer)
    for request in requests:
        writer.write(request)
        assert await is_live(node)
    return reader, writer


@pytest.mark.parametrize("headers", [b"", CLOSE])
async def test_client_that_does_not_read_is_disconnected(
    node: HttpNode, headers: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "SLOW_READER_S", 0.1)
    await node.store(b"k", LARGE)
    _, writer = await connect_without_reading(node, b"GET /v1/kv/k" + VERSION_AND_HOST + headers + b"\r\n")
    await node.session.close()
    await wait_until(lambda: connections(node) == 0)
    writer.close()


async def test_no_further_request_starts_while_a_client_does_not_read(node: HttpNode) -> None:
    await node.store(b"k", LARGE)
    await node.store(b"small", b"1")
    stream = await connect_without_reading(node, GET, GET, b"GET /v1/kv/small" + VERSION_AND_HOST + b"\r\n")
    assert len(node.operations.requests) == 1
    assert (await read_response(stream)).body == LARGE
    assert (await read_response(stream)).body == LARGE
    assert (await read_response(stream)).body == b"1"
    assert (await send(stream, GET.replace(b"/k ", b"/small "))).body == b"1"


async def test_request_pipelined_before_a_large_response_waits_until_the_client_reads(node: HttpNode) -> None:
    await node.store(b"k", LARGE)
    node.operations.hold_outcomes()
    stream = await connect_without_reading(node, GET, GET)
    await node.operations.wait_for_calls(1)
    node.resume()
    await wait_until(lambda: in_flight(node) == 0)
    assert await is_live(node)
    assert len(node.operations.requests) == 1
    assert [(await read_response(stream)).body, (await read_response(stream)).body] == [LARGE, LARGE]


@pytest.mark.parametrize("headers", [b"", CLOSE])
async def test_client_that_reads_late_gets_the_whole_response(node: HttpNode, headers: bytes) -> None:
    await node.store(b"k", LARGE)
    stream = await connect_without_reading(node, b"GET /v1/kv/k" + VERSION_AND_HOST + headers + b"\r\n")
    await node.session.close()
    await wait_until(lambda: connections(node) == 1)
    server_connection = only_connection(node)
    assert server_connection.slow_reader_timer is not None
    assert (await read_response(stream)).body == LARGE
    await wait_until(lambda: server_connection.slow_reader_timer is None)
    if headers:
        async with asyncio.timeout(10):
            assert await stream[0].read() == b""
    else:
        assert (await send(stream, b"GET /v1/kv/absent" + VERSION_AND_HOST + b"\r\n")).status == 404


# -- exceptions and accounting ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("request_bytes", "outcome", "advice"),
    [
        (GET, "none", "It is safe to retry the read."),
        (b"GET /v1/kv/k?consistency=weak" + VERSION_AND_HOST + b"\r\n", "none", "It is safe to retry the read."),
        (put(b"k", b"hello"), "unknown", "The write may have been applied"),
    ],
)
async def test_exception_in_the_cluster_returns_500_with_the_outcome_and_advice(
    node: HttpNode, request_bytes: bytes, outcome: str, advice: str, capsys: pytest.CaptureFixture[str]
) -> None:
    stream = await connect(node)
    node.operations.next_outcome = ValueError("a bug in the cluster")
    status, raw_headers, body = await send(stream, request_bytes)
    document = json.loads(body)
    assert (status, document["code"], document["outcome"]) == (500, "internal", outcome)
    assert advice in document["detail"]
    assert document["request_id"] in document["detail"]
    assert b"X-Request-Id: " + document["request_id"].encode() in raw_headers
    assert "a bug in the cluster" in capsys.readouterr().out
    assert (body_bytes(node), in_flight(node)) == (0, 0)
    assert (await send(stream, put(b"k", b"v"))).status == 200


@pytest.mark.parametrize("times", [1, 2])
async def test_exception_after_the_response_is_ignored(
    node: HttpNode, times: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    begin = node.operations.begin_write

    def begin_and_fail(request: WriteRequest, on_outcome: Callable[[WriteOutcome], None]) -> None:
        begin(request, lambda _: None)
        for _ in range(times):
            on_outcome(WriteOk(STORED_VERSION, 1, ("n1",)))
        raise ValueError("too late")

    monkeypatch.setattr(node.operations, "begin_write", begin_and_fail)
    stream = await connect(node)
    assert (await send(stream, put(b"k", b"hello"))).status == 200
    assert (body_bytes(node), in_flight(node)) == (0, 0)
    await wait_until(lambda: b"k" in node.records)
    assert (await send(stream, GET)).body == b"hello"


async def test_outcome_that_arrives_after_an_exception_is_ignored(
    node: HttpNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    begin = node.operations.begin_write

    def begin_and_fail(request: WriteRequest, on_outcome: Callable[[WriteOutcome], None]) -> None:
        begin(request, on_outcome)
        raise ValueError("too early")

    monkeypatch.setattr(node.operations, "begin_write", begin_and_fail)
    stream = await send_and_hold(node, put(b"k", b"hello"))
    assert (await read_response(stream)).status == 500
    assert (body_bytes(node), in_flight(node)) == (0, 0)
    node.resume()
    await wait_until(lambda: b"k" in node.records)
    assert (await send(stream, GET)).body == b"hello"
    assert (body_bytes(node), in_flight(node)) == (0, 0)


@pytest.mark.parametrize("is_held", [False, True])
async def test_response_that_cannot_be_encoded_closes_the_connection(node: HttpNode, is_held: bool) -> None:
    await node.store(b"k", b"1", "text/pläin")
    stream = await send_and_hold(node, GET) if is_held else await connect(node)
    if is_held:
        node.resume()
    else:
        stream[1].write(GET)
    async with asyncio.timeout(10):
        assert await stream[0].read() == b""
    await wait_until(lambda: in_flight(node) == 0)
    assert await is_live(node)


@pytest.mark.parametrize(
    ("request_bytes", "status"),
    [
        (put(b"k", b"v" * 1_500), 200),
        (put(b"k", b"v" * 2_500), 503),
        (put(b"k", b"v" * 3_500), 413),
        (put(b"k", b"v" * 1_500, b"If-None-Match: *\r\n"), 412),
        (put(b"k", b"v" * 1_500, b"If-Match: nonsense\r\n"), 400),
        (put(b"k", b"v" * 1_500, b"Origin: http://evil.example\r\n"), 403),
        (put(b"%zz", b"v" * 1_500), 400),
    ],
)
async def test_body_bytes_are_counted_only_while_the_body_is_held(
    start_node: StartNode, request_bytes: bytes, status: int
) -> None:
    node = await start_node(body_bytes_in_flight_max=3_000, value_bytes_max=3_000)
    first = await send_and_hold(node, put(b"k", b"v" * 1_000))
    assert body_bytes(node) == 1_000
    stream = await asyncio.open_connection("127.0.0.1", node.port)
    stream[1].write(request_bytes)
    if status in (200, 412):
        await node.operations.wait_for_calls(2)
        assert body_bytes(node) == 2_500
        node.resume()
        assert (await read_response(stream)).status == status
    else:
        assert (await read_response(stream)).status == status
        assert body_bytes(node) == 1_000
        node.resume()
    assert (await read_response(first)).status == 200
    assert (body_bytes(node), in_flight(node)) == (0, 0)


async def test_oversized_body_closes_the_connection(start_node: StartNode) -> None:
    node = await start_node(value_bytes_max=10)
    response = await exchange(node.port, put(b"k", b"v" * 11))
    assert (status_of(response), b"\r\nConnection: close\r\n" in response) == (413, True)


async def test_overload_rejection_on_the_fast_path_creates_no_task(start_node: StartNode) -> None:
    node = await start_node(requests_in_flight_max=1)
    second = await connect(node)
    stream = await send_and_hold(node, GET)
    with record_tasks() as tasks:
        status, raw_headers, body = await send(second, put(b"k", b"v"))
    assert tasks == []
    assert (status, json.loads(body)["outcome"], b"\r\nRetry-After: 1\r\n" in raw_headers) == (503, "not-applied", True)
    assert in_flight(node) == 1
    node.resume()
    assert (await read_response(stream)).status == 404
    assert (await send(second, put(b"k", b"v"))).status == 200
    assert in_flight(node) == 0


async def test_fast_path_responses_are_counted_and_have_request_ids(node: HttpNode) -> None:
    stream = await connect(node)
    responses = [
        await send(stream, put(b"k", b"1")),
        await send(stream, GET),
        await send(stream, b"GET /v1/kv/k?consistency=weak" + VERSION_AND_HOST + b"X-Request-Id: bad id\r\n\r\n"),
        await send(stream, b"GET /v1/kv/k?consistency=weak" + VERSION_AND_HOST + b"X-Request-Id: mine\r\n\r\n"),
    ]
    ids = [
        line.split()[1]
        for _, raw_headers, _ in responses
        for line in raw_headers.split(b"\r\n")
        if line.startswith(b"X-Request-Id: ")
    ]
    assert len(set(ids)) == 4
    assert ids[3] == b"mine"
    assert ids[2].split(b"-")[0] == ids[0].split(b"-")[0], "an invalid id is replaced with one that the node generates"
    lines = node.metrics.exposition().decode().splitlines()
    for line in (
        'kvstore_requests_total{level="strong",method="PUT",status="200"} 1.0',
        'kvstore_requests_total{level="strong",method="GET",status="200"} 1.0',
        'kvstore_requests_total{level="weak",method="GET",status="200"} 2.0',
        'kvstore_request_seconds_count{level="weak",method="GET"} 2.0',
    ):
        assert line in lines, line
