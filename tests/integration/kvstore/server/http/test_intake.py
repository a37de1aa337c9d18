"""Tests of the order in which a flooded node starts requests, and of what still gets through."""

import asyncio
import socket
import time
from contextlib import ExitStack

import pytest

from kvstore.server.http import server
from kvstore.server.http.admission import intake, overload
from kvstore.server.http.connections.header_cache import HeaderCache
from tests.integration.kvstore.server.http.in_process_node import HttpNode
from tests.integration.kvstore.server.http.probes import connections, metric, wait_until
from tests.integration.kvstore.server.http.raw_http import LIVEZ, VERSION_AND_HOST, connect, put, read_response

FLOOD = 300
RENEWAL = b"KV-Renewal: true\r\n"


class CheapArrival:
    def is_cheap_to_reject(self):
        return True


async def flood_before(node: HttpNode, request: bytes) -> tuple[int, list[int]]:
    """Send FLOOD puts and then the request, all before the node runs. Return its status and those of the puts."""
    await connect(node)
    streams = [await asyncio.open_connection("127.0.0.1", node.port) for _ in range(FLOOD + 1)]
    await wait_until(lambda: connections(node) > FLOOD)
    for number, (_, writer) in enumerate(streams):
        writer.write(put(b"flood%d" % number, b"v") if number < FLOOD else request)
    *statuses, last = [(await read_response(stream)).status for stream in streams]
    for _, writer in streams:
        writer.close()
    return last, statuses


async def test_burst_is_served_and_a_renewal_overtakes_it(node, monkeypatch):
    monkeypatch.setattr(intake, "OVERDUE_S", 3600.0)
    status, statuses = await flood_before(node, put(b"renewed", b"v", RENEWAL))
    assert {status, *statuses} == {200}
    assert [request.key for request in node.operations.requests].index(b"renewed") < FLOOD / 2


@pytest.mark.parametrize("vital", [LIVEZ, put(b"renewed", b"v", RENEWAL)], ids=["health check", "renewal"])
async def test_overdue_requests_are_rejected_unless_they_are_vital(node, monkeypatch, vital):
    monkeypatch.setattr(intake, "BURST", 0)
    monkeypatch.setattr(intake, "OVERDUE_S", -1.0)
    status, statuses = await flood_before(node, vital)
    assert status == 200
    assert set(statuses) == {200, 503}
    assert metric(node, 'kvstore_requests_refused_total{reason="queue"}') == statuses.count(503)
    assert [b"flood%d" % number in node.records for number in range(FLOOD)] == [code == 200 for code in statuses]
    assert metric(node, "kvstore_requests_waiting") == 0


async def test_watches_and_lock_waiters_leave_sockets_for_a_release(start_node, monkeypatch):
    monkeypatch.setattr(server, "sockets_max", lambda: 40)
    node = await start_node()
    lock = (await node.request("POST", "/v1/locks/l", json={"owner": "a", "ttl": "60s"})).json
    wait = {"owner": "b", "ttl": "1s", "wait": "60s"}
    waiters = [asyncio.create_task(node.request("POST", "/v1/locks/l", json=wait)) for _ in range(8)]
    await wait_until(lambda: metric(node, "kvstore_lock_waiters") == 8)
    with ExitStack() as watches:
        statuses = []
        for _ in range(31):
            client = watches.enter_context(socket.create_connection(("127.0.0.1", node.port)))
            client.setblocking(False)
            client.send(b"GET /v1/watch?prefix=a" + VERSION_AND_HOST + b"\r\n")
            statuses.append((await asyncio.get_running_loop().sock_recv(client, 1000))[9:12])
        assert statuses == [b"200"] * 30 + [b"503"]
        assert "watches and lock waiters" in (await node.request("POST", "/v1/locks/l", json=wait)).json["detail"]
        assert (await node.request("DELETE", "/v1/locks/l", headers={"KV-Lock-Token": lock["token"]})).status == 200
    for waiter in waiters:
        waiter.cancel()


async def test_requests_yield_while_clients_are_short_of_connections(node):
    node.server.service.overload.intake.is_yielding = True
    node.operations.hold_outcomes()
    admitted = [asyncio.create_task(node.request("GET", "/v1/kv/k")) for _ in range(overload.YIELDING_COUNT)]
    await node.operations.wait_for_calls(len(admitted))
    assert (await node.request("GET", "/v1/kv/k")).status == 503
    assert (await node.request("GET", "/readyz")).status == 200
    node.resume()
    assert {response.status for response in await asyncio.gather(*admitted)} == {404}


async def test_credit_shrinks_while_iterations_are_slow(monkeypatch):
    monkeypatch.setattr(intake, "ITERATION_S", 1e-6)
    queue = intake.Intake()
    credits = []

    class Request(CheapArrival):
        def take_turn(self, is_overdue):
            credits.append(queue.credit)
            queue.credit = 0
            time.sleep(0.002)

    for _ in range(30):
        queue.wait("client", Request())
    await wait_until(lambda: not queue.waiting)
    assert credits[0] > intake.CREDIT / 2
    assert credits[-1] == intake.CREDIT_MIN


async def test_new_connections_start_at_full_speed_only_while_more_keep_arriving():
    requests = intake.Intake()
    sockets = intake.ConnectionIntake(requests)
    seen = []

    class Request(CheapArrival):
        def take_turn(self, is_overdue):
            requests.credit = 0

    class Socket(CheapArrival):
        def take_turn(self, is_overdue):
            seen.append((sockets.credit, requests.is_yielding))
            sockets.credit = 0

    for _ in range(intake.WAITING_CONNECTIONS_MAX + 10):
        requests.wait("client", Request())
        sockets.wait("client", Socket())
    await wait_until(lambda: not sockets.waiting)
    assert seen[:2] == [(intake.CREDIT, True), (intake.SPARE_CONNECTIONS_CREDIT, False)]
    assert not requests.is_yielding


async def test_queue_that_sheds_starts_its_requests_in_waves_and_delays_no_other(monkeypatch):
    monkeypatch.setattr(intake, "OVERDUE_S", -1.0)
    monkeypatch.setattr(intake, "ITERATION_S", 3600.0)
    queues = intake.Intake(lambda: True)
    started = []

    class Request(str, CheapArrival):
        def take_turn(self, is_overdue):
            queues.credit -= intake.ARRIVAL_COST + intake.REQUEST_COST
            started.append(self)

    for _ in range(1_000):
        queues.wait("flood", Request("flood"), may_shed=True)
    counts = []
    for _ in range(2 * intake.WAVE_ITERATIONS + 1):
        started.clear()
        queues.wait("other", Request("other"))
        await asyncio.sleep(0)
        assert "other" in started
        counts.append(started.count("flood"))
    assert counts[1:].count(0) == 2 * (intake.WAVE_ITERATIONS - 1)
    assert max(counts) > 3 * counts[0]
    assert queues.is_full("flood")
    queues.rejections_left = 0
    assert not queues.is_full("flood")


async def test_rejection_is_repeated_only_for_requests_that_differ_in_key_and_value(node, monkeypatch):
    streams = [await connect(node) for _ in range(20)]
    streams[0][1].write(put(b"first", b"v"))
    assert (await read_response(streams[0])).status == 200
    queues = node.server.service.overload.intake
    monkeypatch.setattr(queues, "is_full", lambda name: True)
    queues.credit = 0
    parsed, parse = [], HeaderCache.parse
    monkeypatch.setattr(HeaderCache, "parse", lambda cache, data: parsed.append(data) or parse(cache, data))
    renewal, pipelining, *flooding = streams
    for number, (_, writer) in enumerate(flooding):
        writer.write(put(b"flood%d" % number, b"v"))
    renewal[1].write(put(b"renewed", b"v", RENEWAL))
    pipelining[1].write(put(b"a", b"v") + put(b"b", b"v"))
    responses = [await read_response(stream) for stream in flooding]
    assert {response.status for response in responses} == {503}
    assert sum(b"/flood" in data for data in parsed) < len(flooding) / 2
    assert len({response.headers for response in responses}) == len(flooding)
    assert (await read_response(renewal)).status == 200
    statuses = [(await read_response(pipelining)).status for _ in range(2)]
    queues.credit = intake.CREDIT
    assert metric(node, 'kvstore_requests_refused_total{reason="queue"}') == len(flooding) + statuses.count(503)
    assert not any(key.startswith(b"flood") for key in node.records)
    for _, writer in streams:
        writer.close()


@pytest.mark.parametrize(("passed_over_s", "order"), [(3600.0, [0, 3, 2, 1]), (0.0, [0, 1, 2, 3])])
async def test_newest_connection_starts_first_until_others_have_waited_long(monkeypatch, passed_over_s, order):
    monkeypatch.setattr(intake, "OVERDUE_S", -1.0)
    monkeypatch.setattr(intake, "PASSED_OVER_S", passed_over_s)
    sockets = intake.Intake(lambda: True)
    started = []

    class Socket(int):
        def take_turn(self, is_overdue):
            started.append(self)

        def is_cheap_to_reject(self):
            return self == 0  # Its client has left.

    for number in range(4):
        sockets.wait("client", Socket(number))
    await wait_until(lambda: not sockets.waiting)
    assert started == order
