"""Tests of admission control: which requests an overloaded node rejects, and how it responds."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from kvstore.cluster.admission import controller
from kvstore.cluster.admission.controller import WINDOW_S, AdmissionController
from kvstore.server.http.admission import value_budget
from kvstore.server.http.admission.loop_lag import LAG_INTERVAL_S, LAG_SAMPLES, LoopLagMonitor
from kvstore.server.http.connections import send_buffers
from tests.integration.kvstore.server.http.in_process_node import HttpNode, StartNode
from tests.integration.kvstore.server.http.probes import metric, wait_until
from tests.support.tiers import quick_first

PUT = b"PUT /v1/kv/%s HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nx"


@pytest.fixture
async def saturated_node(start_node: StartNode, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[HttpNode]:
    """Return a node that has two writes in flight, which is its admission limit."""
    monkeypatch.setattr(controller, "BURST", 2)
    node = await start_node()
    node.operations.hold_outcomes()
    writers = [(await asyncio.open_connection("127.0.0.1", node.port))[1] for _ in range(2)]
    for number, writer in enumerate(writers):
        writer.write(PUT % b"k%d" % number)
    await node.operations.wait_for_calls(2)
    yield node
    for writer in writers:
        writer.close()


@pytest.mark.parametrize(
    ("method", "path", "options"),
    [
        ("PUT", "/v1/kv/k", {"data": b"v"}),
        ("PUT", "/v1/kv/k", {"data": b"v", "headers": {"KV-Fence": "lock=1"}}),
        ("PUT", "/v1/kv/k", {"data": b"v" * 200_000}),
        ("DELETE", "/v1/kv/k", {}),
    ],
)
async def test_rejected_write_is_not_applied_and_has_retry_after(
    saturated_node: HttpNode, method: str, path: str, options: dict[str, object]
) -> None:
    response = await saturated_node.request(method, path, **options)
    assert (response.status, response.json["code"], response.json["outcome"]) == (503, "overloaded", "not-applied")
    assert int(response.headers["Retry-After"]) >= 1
    assert response.json["retry_after_s"] == int(response.headers["Retry-After"])
    assert response.json["request_id"] == response.headers["X-Request-Id"]
    assert "acks=0" in response.headers["KV-Receipt"]
    assert len(saturated_node.operations.requests) == 2
    assert metric(saturated_node, 'kvstore_requests_refused_total{reason="slow"}') == 1


async def test_rejected_client_keeps_its_connection_and_request_id(saturated_node: HttpNode) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", saturated_node.port)
    named = PUT.replace(b"Host", b"X-Request-Id: mine-1\r\nHost")
    for _ in range(3):
        writer.write(named % b"k")
        raw_headers = await reader.readuntil(b"\r\n\r\n")
        assert raw_headers.startswith(b"HTTP/1.1 503")
        length = int(raw_headers.lower().partition(b"content-length: ")[2].partition(b"\r")[0])
        assert b'"request_id":"mine-1"' in await reader.readexactly(length)
    saturated_node.resume()
    await wait_until(lambda: saturated_node.server.service.overload.writes.in_flight == 0)
    writer.write(named % b"k")
    assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200")


async def test_reads_locks_and_status_routes_work_while_writes_are_rejected(saturated_node: HttpNode) -> None:
    read = asyncio.create_task(saturated_node.request("GET", "/v1/kv/k"))
    await saturated_node.operations.wait_for_calls(3)
    for path in ("/livez", "/readyz", "/metrics", "/v1/cluster", "/openapi.json"):
        assert (await saturated_node.request("GET", path)).status == 200, path
    assert (await saturated_node.request("POST", "/v1/locks/l", json={"owner": "a", "ttl": "1s"})).status == 201
    saturated_node.resume()
    assert (await read).status == 404


@pytest.mark.parametrize(("path", "owner_field"), [("/v1/locks/", "owner"), ("/v1/elections/", "candidate")])
async def test_renewals_and_releases_are_never_rejected(
    start_node: StartNode, monkeypatch: pytest.MonkeyPatch, path: str, owner_field: str
) -> None:
    """A rejected renewal would cost the holder its lock, and a rejected release would keep other clients waiting."""
    node = await start_node(requests_in_flight_max=1)
    lock = (await node.request("POST", f"{path}l", json={owner_field: "a", "ttl": "60s"})).json
    node.operations.hold_outcomes()
    hanging = asyncio.create_task(node.request("GET", "/v1/kv/k"))
    await node.operations.wait_for_calls(1)
    monkeypatch.setattr(controller, "BURST", 0)
    node.server.service.overload.locks._reset_limits()
    assert (await node.request("POST", f"{path}m", json={owner_field: "a", "ttl": "60s"})).status == 503
    assert (await node.request("PUT", f"{path}l", json={"token": lock["token"]})).status == 200
    assert (await node.request("DELETE", f"{path}l", headers={"KV-Lock-Token": lock["token"]})).status == 200
    node.resume()
    assert (await hanging).status == 404


async def test_cached_rejection_of_a_put_is_not_used_for_a_renewal_with_the_same_headers(
    saturated_node: HttpNode,
) -> None:
    token = (await saturated_node.request("POST", "/v1/locks/l", json={"owner": "a", "ttl": "60s"})).json["token"]
    for _ in range(3):
        assert (await saturated_node.request("PUT", "/v1/kv/k", json={"token": token})).status == 503
    assert (await saturated_node.request("PUT", "/v1/locks/l", json={"token": token})).status == 200


async def test_lock_waiter_does_not_count_against_the_admission_limit(start_node: StartNode) -> None:
    node = await start_node()
    await node.request("POST", "/v1/locks/l", json={"owner": "a", "ttl": "60s"})
    waiting = asyncio.create_task(node.request("POST", "/v1/locks/l", json={"owner": "b", "ttl": "1s", "wait": "60s"}))
    await wait_until(lambda: metric(node, "kvstore_lock_waiters") == 1)
    assert node.server.service.overload.locks.in_flight == 0
    waiting.cancel()


def simulate_slow_queue(admission: AdmissionController, took_s: float) -> None:
    """Make an admission controller see a queue of requests, of which the most recent took `took_s` seconds."""
    now_s = asyncio.get_running_loop().time()
    for _ in range(controller.SHORT_QUEUE + 1):
        admission.begin()
    admission.advance(now_s)
    admission.end(took_s, True)
    admission.advance(now_s + WINDOW_S)
    admission._window_ends_s = now_s + 60.0  # Keep later requests from changing the estimate.


async def test_strong_write_that_cannot_meet_its_deadline_is_rejected_up_front(node: HttpNode) -> None:
    simulate_slow_queue(node.server.service.overload.writes, 1.0)
    rejected = await node.request("PUT", "/v1/kv/k?timeout=900ms", data=b"v")
    assert (rejected.status, rejected.json["code"], rejected.json["outcome"]) == (503, "overloaded", "not-applied")
    assert "Retry-After" in rejected.headers
    assert (await node.request("DELETE", "/v1/kv/k?timeout=900ms")).status == 503
    assert not node.operations.requests
    assert metric(node, 'kvstore_requests_refused_total{reason="deadline"}') == 2
    for path in ("/v1/kv/k", "/v1/kv/k?timeout=2s", "/v1/kv/k?timeout=900ms&consistency=eventual"):
        assert (await node.request("PUT", path, data=b"v")).status == 200, path


async def test_strong_read_that_cannot_meet_its_deadline_is_rejected_up_front(node: HttpNode) -> None:
    simulate_slow_queue(node.server.service.overload.reads, 1.0)
    rejected = await node.request("GET", "/v1/kv/k?timeout=900ms")
    assert (rejected.status, rejected.json["code"], rejected.json["outcome"]) == (503, "overloaded", "none")
    assert not node.operations.requests
    for path in ("/v1/kv/k", "/v1/kv/k?timeout=900ms&consistency=weak"):
        assert (await node.request("GET", path)).status == 404, path


async def test_batch_operation_that_cannot_meet_its_deadline_is_rejected_individually(node: HttpNode) -> None:
    simulate_slow_queue(node.server.service.overload.writes, 1.0)
    operations = [{"op": "put", "key": "a", "value": "x"}, {"op": "get", "key": "a"}]
    response = await node.request("POST", "/v1/batch?timeout=900ms", json={"operations": operations})
    put, get = response.json["results"]
    assert (put["code"], put["outcome"], get["code"]) == ("overloaded", "not-applied", "not-found")


async def test_large_bodies_are_rejected_while_small_ones_are_admitted(node: HttpNode) -> None:
    node.server.service.overload.writes.bytes_limit = 100_000
    node.server.service.overload.writes._window_ends_s = asyncio.get_running_loop().time() + 60.0
    rejected = await node.request("PUT", "/v1/kv/large", data=b"x" * 200_000)
    assert (rejected.status, rejected.json["code"], rejected.json["outcome"]) == (503, "overloaded", "not-applied")
    assert (await node.request("PUT", "/v1/kv/small", data=b"x" * 60_000)).status == 200
    assert metric(node, 'kvstore_requests_refused_total{reason="bodies"}') == 1
    assert metric(node, "kvstore_body_bytes_in_flight") == 0


async def test_loop_lag_reflects_the_typical_delay_and_not_a_single_spike() -> None:
    lag = LoopLagMonitor()
    lag.start()
    loop = asyncio.get_running_loop()

    def busy() -> None:
        until_s = loop.time() + 4 * LAG_INTERVAL_S
        while loop.time() < until_s:
            pass

    busy()
    await wait_until(lambda: len(lag._late_s) > 0)
    assert lag.lag_s > 2 * LAG_INTERVAL_S
    await wait_until(lambda: len(lag._late_s) == LAG_SAMPLES)
    assert lag.lag_s < max(lag._late_s)
    lag.stop()


async def test_slow_upload_uses_no_admission_slot_and_only_the_bytes_received(start_node: StartNode) -> None:
    """The announced Content-Length is not load yet, and the upload time is caused by the client."""
    node = await start_node(body_bytes_in_flight_max=300_000)
    writers = []
    for number in range(3):
        _, writer = await asyncio.open_connection("127.0.0.1", node.port)
        writer.write(b"PUT /v1/kv/slow%d HTTP/1.1\r\nHost: localhost\r\nContent-Length: 200000\r\n\r\nx" % number)
        writers.append(writer)
    await wait_until(lambda: metric(node, "kvstore_body_bytes_in_flight") == 3)
    assert (await node.request("PUT", "/v1/kv/k", data=b"x" * 200_000)).status == 200
    overload = node.server.service.overload
    assert (overload.writes.in_flight, node.server.service.bodies.bytes_expected) == (0, 600_000)
    writers[0].write(b"x" * 199_999)
    await wait_until(lambda: b"slow0" in node.records)
    for writer in writers:
        writer.close()
    await wait_until(lambda: metric(node, "kvstore_body_bytes_in_flight") == 0)
    assert (overload.writes.in_flight, node.server.service.bodies.bytes_expected) == (0, 0)


async def test_concurrent_bodies_are_rejected_once_they_exceed_the_byte_limit(start_node: StartNode) -> None:
    node = await start_node(body_bytes_in_flight_max=300_000)
    connections = [await asyncio.open_connection("127.0.0.1", node.port) for _ in range(2)]
    for _, writer in connections:
        writer.write(b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 200000\r\n\r\n")
    await wait_until(lambda: node.server.service.bodies.bytes_expected == 400_000)
    for _, writer in connections:
        writer.write(b"x" * 149_000)
    await wait_until(lambda: metric(node, "kvstore_body_bytes_in_flight") == 298_000)
    connections[0][1].write(b"x" * 51_000)
    assert (await connections[0][0].readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 503")
    connections[1][1].write(b"x" * 51_000)
    assert (await connections[1][0].readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200")
    for _, writer in connections:
        writer.close()
    await wait_until(lambda: metric(node, "kvstore_body_bytes_in_flight") == 0)


@pytest.mark.extended
@pytest.mark.parametrize("path", quick_first(1, ["/v1/kv/large?timeout=30s", "/v1/kv?values=true&timeout=30s"]))
async def test_oldest_slow_readers_are_disconnected_when_unread_responses_exceed_the_limit(
    start_node: StartNode, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    """The limit applies to all unread responses together, whether they came from the fast path or from aiohttp."""
    monkeypatch.setattr(send_buffers, "UNREAD_BYTES_MAX", 20 << 20)
    monkeypatch.setattr(value_budget, "SEND_CHECK_S", 0.001)  # Shorten the wait for each client that does not read.
    node = await start_node(value_bytes_max=16 << 20)
    await node.request("PUT", "/v1/kv/large", data=b"x" * (16 << 20))
    writers = []
    for _ in range(3):
        _, writer = await asyncio.open_connection("127.0.0.1", node.port, limit=1_024)
        writer.write(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        writers.append(writer)
    await wait_until(lambda: metric(node, "kvstore_slow_readers_cut_off_total") == 2)
    assert 0 < metric(node, "kvstore_unread_answer_bytes") < 20 << 20
    assert len((await node.request("GET", "/v1/kv/large")).body) == 16 << 20, (
        "a client that reads must get the whole value"
    )
    for writer in writers:
        writer.close()
    await wait_until(lambda: metric(node, "kvstore_unread_answer_bytes") == 0)
