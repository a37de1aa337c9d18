"""Tests of the listening sockets: how fast they accept connections, and that they close cleanly."""

import asyncio
import errno
import os
import socket

import pytest

from kvstore.server.http.admission.intake import CREDIT, Intake
from kvstore.server.http.connections import listening_sockets
from kvstore.server.http.connections.listening_sockets import ListeningSockets
from tests.integration.kvstore.server.http.probes import wait_until

BOTH_LOOPS = True
CLIENTS = 120


async def listen(protocol_factory=asyncio.Protocol, port=0) -> ListeningSockets:
    sockets = ListeningSockets(protocol_factory=protocol_factory, intake=Intake(), room=lambda: CLIENTS)
    await sockets.open("127.0.0.1", port)
    return sockets


async def arrivals(requests: list[bytes]) -> list[tuple[int, bytes]]:
    """Send each request on a new connection. Return them in the order of arrival, with the loop iteration of each."""
    arrived, iteration = [], 0

    class Recorder(asyncio.Protocol):
        def connection_made(self, transport):
            self.transport = transport

        def data_received(self, data):
            arrived.append((iteration, data))
            self.transport.close()

    sockets = await listen(Recorder)
    clients = [socket.create_connection(("127.0.0.1", sockets.port)) for _ in requests]
    for client, request in zip(clients, requests, strict=True):
        client.sendall(request)
    async with asyncio.timeout(30):
        while len(arrived) < len(requests):
            iteration += 1
            await asyncio.sleep(0)
    sockets.close()
    for client in clients:
        client.close()
    return arrived


async def test_burst_of_connections_is_accepted_within_a_few_loop_iterations() -> None:
    arrived = await arrivals([b"GET /v1/kv/a"] * CLIENTS)
    assert len({iteration for iteration, _ in arrived}) <= 10


async def test_health_check_overtakes_the_connections_of_a_flood(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listening_sockets, "CONNECTION_COST", CREDIT // 16)  # A real flood needs too many sockets.
    arrived = await arrivals([b"GET /v1/kv/a"] * CLIENTS + [b"GET /readyz"])
    [position] = [position for position, (_, data) in enumerate(arrived) if data == b"GET /readyz"]
    assert position < 0.75 * CLIENTS


async def test_flooded_node_chooses_the_queue_of_a_connection_by_bytes_that_follow_its_accept(monkeypatch) -> None:
    monkeypatch.setattr(listening_sockets, "FIRST_BYTES_S", 0.0)
    intake, queues = Intake(), []
    intake.credit, intake.waiting = 0, listening_sockets.WAITING_CONNECTIONS_MAX + 1
    monkeypatch.setattr(intake, "wait", lambda name, waiting: (queues.append(name), waiting.client.close()))
    sockets = ListeningSockets(protocol_factory=asyncio.Protocol, intake=intake, room=lambda: 1)
    await sockets.open("127.0.0.1", 0)
    with socket.create_connection(("127.0.0.1", sockets.port)) as client:
        sockets._accept(sockets._listening[0], 1)
        client.sendall(b"PUT /v1/locks/a HTTP/1.1\r\n")
        await wait_until(lambda: queues)
    sockets.close()
    assert queues == [("127.0.0.1", "new", "lease")]


def is_refused(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port)).close()
    except ConnectionRefusedError:
        return True
    return False


async def test_connections_are_refused_after_close() -> None:
    sockets = await listen()
    port = sockets.port
    sockets.close()
    await wait_until(lambda: is_refused(port))  # uvloop closes its handles in the next loop iteration.


async def test_port_in_use_raises_an_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(OSError, match="in use"):
        await listen(port=taken.getsockname()[1])


async def test_failed_open_leaks_no_file_descriptors(monkeypatch: pytest.MonkeyPatch) -> None:
    (await listen()).close()
    await asyncio.sleep(0)  # By now the event loop has opened the files that it keeps for itself.
    before = open_files()

    def fail(descriptor: int) -> int:
        raise OSError(errno.EMFILE, "too many open files")

    monkeypatch.setattr(listening_sockets.os, "dup", fail)
    with pytest.raises(OSError, match="too many"):
        await listen()
    await wait_until(lambda: open_files() <= before)


def open_files() -> int:
    return len(os.listdir("/proc/self/fd"))
