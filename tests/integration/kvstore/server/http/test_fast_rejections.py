"""Tests of overload rejections on the fast path, both immediate and delayed. They must equal ordinary rejections."""

import asyncio
import re
from collections.abc import AsyncIterator

import pytest

from kvstore.cluster.admission import controller
from kvstore.cluster.admission.controller import SHORT_QUEUE
from kvstore.server.http import server
from kvstore.server.http.admission.rejection_delay import RejectionDelay
from tests.integration.kvstore.server.http.in_process_node import HttpNode, StartNode
from tests.integration.kvstore.server.http.probes import metric, wait_until
from tests.integration.kvstore.server.http.raw_http import (
    GET,
    LIVEZ,
    VERSION_AND_HOST,
    Stream,
    connect,
    put,
    read_response,
    reset,
    send,
)

BOTH_LOOPS = True
PUT = put(b"k", b"v")
PUT_WITH_TIMEOUT = put(b"k?timeout=1s", b"v")


@pytest.fixture
async def saturated_node(start_node: StartNode, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[HttpNode]:
    """Return a node that has as many writes in flight as its admission limit allows."""
    node = await start_node()
    warm = await connect(node)
    for request in (PUT, PUT_WITH_TIMEOUT, GET):
        await send(warm, request)
        await send(warm, request)  # The second request finds its headers in the cache.
    monkeypatch.setattr(controller, "BURST", SHORT_QUEUE)
    node.server.service.overload.writes._reset_limits()
    node.server.service.overload.writes._window_ends_s = float("inf")  # Keep the limit from adapting.
    call_count = len(node.operations.requests)
    node.operations.hold_outcomes()
    streams = [await connect(node) for _ in range(SHORT_QUEUE)]
    for _, writer in streams:
        writer.write(PUT)
    await node.operations.wait_for_calls(call_count + SHORT_QUEUE)
    yield node
    node.resume()
    for stream in [*streams, warm]:
        stream[1].close()


def set_rejection_delay(node: HttpNode, delay_s: float) -> RejectionDelay:
    """Make the node delay every rejection by `delay_s` seconds, and return its RejectionDelay."""
    found = node.server.service.overload.rejection_delay
    found.delay_s = delay_s
    found._ends_s = float("inf")
    return found


def without_ids_and_times(raw_headers: bytes, body: bytes) -> bytes:
    """Return a response without the parts that differ from one response to the next."""
    return re.sub(rb"[0-9a-f]{8}-[0-9a-f]{12}|(Date|KV-Time): [^\r]+", b"*", raw_headers + body)


async def test_rejection_is_the_same_with_and_without_cached_headers(saturated_node: HttpNode) -> None:
    """Each rejection has its own request id, in the headers and in the body."""
    stream = await connect(saturated_node)
    cached = [await send(stream, PUT) for _ in range(3)]
    uncached = await send(stream, put(b"k", b"v", b"X-New: 1\r\n"))
    assert {without_ids_and_times(raw_headers, body) for _, raw_headers, body in cached} == {
        without_ids_and_times(*uncached[1:])
    }
    assert [status for status, _, _ in cached] == [503] * 3
    ids = [re.findall(rb"[0-9a-f]{8}-[0-9a-f]{12}", raw_headers + body) for _, raw_headers, body in cached]
    assert all(len(found) == 2 and found[0] == found[1] for found in ids)
    assert len({found[0] for found in ids}) == 3
    assert metric(saturated_node, 'kvstore_requests_refused_total{reason="slow"}') == 4
    assert metric(saturated_node, 'kvstore_requests_total{level="strong",method="PUT",status="503"}') == 4
    assert metric(saturated_node, 'kvstore_operations_total{level="strong",operation="put",status="503"}') == 4


async def test_reads_are_admitted_while_writes_are_rejected(saturated_node: HttpNode) -> None:
    stream = await connect(saturated_node)
    read = asyncio.create_task(send(stream, GET))
    await wait_until(lambda: saturated_node.server.service.overload.reads.in_flight == 1)
    saturated_node.resume()
    assert (await read)[0] == 200


async def test_forbidden_host_gets_403_instead_of_a_cached_overload_rejection(saturated_node: HttpNode) -> None:
    stream = await connect(saturated_node)
    elsewhere = PUT.replace(b"localhost", b"elsewhere.example")
    assert [(await send(stream, elsewhere)).status for _ in range(3)] == [403] * 3


async def test_rejection_echoes_the_request_id_of_the_client(saturated_node: HttpNode) -> None:
    stream = await connect(saturated_node)
    for _ in range(3):
        status, raw_headers, body = await send(stream, put(b"k", b"v", b"X-Request-Id: mine\r\n"))
        assert (status, b"X-Request-Id: mine" in raw_headers, b'"request_id":"mine"' in body) == (503, True, True)


async def test_write_that_cannot_meet_its_deadline_is_rejected_below_the_limit(node: HttpNode) -> None:
    stream = await connect(node)
    assert [(await send(stream, PUT_WITH_TIMEOUT)).status for _ in range(2)] == [200] * 2
    writes = node.server.service.overload.writes
    now_s = asyncio.get_running_loop().time()
    for _ in range(SHORT_QUEUE + 1):
        writes.begin()
    writes.advance(now_s)
    writes.end(2.0, True)
    writes.advance(now_s + 1.0)
    writes._window_ends_s = now_s + 60.0
    assert [(await send(stream, PUT_WITH_TIMEOUT)).status for _ in range(2)] == [503] * 2
    assert metric(node, 'kvstore_requests_refused_total{reason="deadline"}') == 2
    assert (await send(stream, PUT)).status == 200


@pytest.mark.parametrize(
    "request_bytes", [PUT, put(b"k", b"v", b"X-New: 1\r\n"), b"DELETE /v1/kv/k" + VERSION_AND_HOST + b"\r\n"]
)
async def test_delayed_rejection_is_sent_after_the_delay(saturated_node: HttpNode, request_bytes: bytes) -> None:
    rejection_delay = set_rejection_delay(saturated_node, 0.2)
    stream = await connect(saturated_node)
    for _ in range(2):
        began_s = asyncio.get_running_loop().time()
        assert (await send(stream, request_bytes)).status == 503
        assert asyncio.get_running_loop().time() - began_s > 0.19
    assert rejection_delay.delayed_count == 0


async def test_delayed_rejection_does_not_count_as_a_request_in_flight(
    saturated_node: HttpNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    rejection_delay = set_rejection_delay(saturated_node, 30.0)
    streams: list[Stream] = [await connect(saturated_node) for _ in range(5)]
    for _, writer in streams:
        writer.write(PUT)
    await wait_until(lambda: rejection_delay.delayed_count + rejection_delay.cached_count == 5)
    assert metric(saturated_node, "kvstore_requests_in_flight") == SHORT_QUEUE
    rejection_delay.delay_s = 0.0
    assert (await send(await connect(saturated_node), PUT)).status == 503
    monkeypatch.setattr(server, "CLOSE_S", 0.01)
    await saturated_node.server.stop(0)  # Do not wait for the delayed rejections.


async def test_pipelined_requests_wait_for_a_delayed_rejection(saturated_node: HttpNode) -> None:
    set_rejection_delay(saturated_node, 0.2)
    stream = await connect(saturated_node)
    stream[1].write(PUT)
    await asyncio.sleep(0)
    stream[1].write(PUT + LIVEZ)
    assert [(await read_response(stream)).status for _ in range(3)] == [503, 503, 200]


async def test_delayed_rejection_is_dropped_when_the_client_disconnects(saturated_node: HttpNode) -> None:
    rejection_delay = set_rejection_delay(saturated_node, 0.3)
    _, writer = await connect(saturated_node)
    writer.write(PUT)
    await wait_until(lambda: rejection_delay.delayed_count == 1)
    reset(writer)
    await wait_until(lambda: rejection_delay.delayed_count == 0)
    saturated_node.resume()
    assert (await send(await connect(saturated_node), GET)).status == 200


@pytest.mark.parametrize(
    "request_bytes",
    [
        put(b"k?timeout=100ms", b"v"),
        put(b"k?consistency=weak&timeout=100ms", b"v"),
        put(b"k?timeout=100ms", b"v", b"X-New: 1\r\n"),
        b"DELETE /v1/kv/k?timeout=100ms" + VERSION_AND_HOST + b"\r\n",
    ],
)
async def test_rejection_delay_is_limited_by_the_timeout_of_the_request(
    saturated_node: HttpNode, request_bytes: bytes
) -> None:
    set_rejection_delay(saturated_node, 30.0)
    assert (await send(await connect(saturated_node), request_bytes)).status == 503


async def test_rejections_are_not_counted_as_responses(saturated_node: HttpNode) -> None:
    set_rejection_delay(saturated_node, 0.0)
    overload = saturated_node.server.service.overload
    stream = await connect(saturated_node)
    before = overload.served
    for request in (PUT, put(b"k", b"v", b"X-New: 1\r\n"), b"DELETE /v1/kv/k" + VERSION_AND_HOST + b"\r\n"):
        assert (await send(stream, request)).status == 503
    assert overload.served == before
    assert (await send(stream, LIVEZ)).status == 200
    assert overload.served == before + 1


async def test_stopping_node_sends_its_delayed_rejections(saturated_node: HttpNode) -> None:
    rejection_delay = set_rejection_delay(saturated_node, 0.3)
    stream = await connect(saturated_node)
    stream[1].write(PUT)
    await wait_until(lambda: rejection_delay.delayed_count == 1)
    saturated_node.resume()
    stopped = asyncio.create_task(saturated_node.server.stop(5.0))
    assert (await read_response(stream)).status == 503
    assert await stream[0].read() == b"", "the connection must close, or the next request on it would be lost"
    await stopped
