"""Tests of the listening sockets: how fast they accept connections, and that they close cleanly."""

from __future__ import annotations

import asyncio
import errno
import os
import socket

import pytest

from kvstore.server.http.connections import listening_sockets
from kvstore.server.http.connections.listening_sockets import ACCEPTS_PER_TICK, ListeningSockets
from tests.integration.kvstore.server.http.probes import wait_until

BOTH_LOOPS = True
CLIENTS = 3 * ACCEPTS_PER_TICK


class ArrivalRecorder(asyncio.Protocol):
    """A protocol that records the event loop iteration in which each connection was accepted."""

    tick = 0
    arrival_ticks: list[int]

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.arrival_ticks.append(ArrivalRecorder.tick)
        transport.close()


async def test_burst_of_connections_is_accepted_within_a_few_loop_iterations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ArrivalRecorder, "arrival_ticks", [], raising=False)
    sockets = await ListeningSockets.open(ArrivalRecorder, "127.0.0.1", 0)
    clients = [socket.create_connection(("127.0.0.1", sockets.port)) for _ in range(CLIENTS)]
    async with asyncio.timeout(30):
        while len(ArrivalRecorder.arrival_ticks) < CLIENTS:
            ArrivalRecorder.tick += 1
            await asyncio.sleep(0)
    assert len(set(ArrivalRecorder.arrival_ticks)) <= CLIENTS // ACCEPTS_PER_TICK + 5
    sockets.close()
    for client in clients:
        client.close()


def is_refused(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port)).close()
    except ConnectionRefusedError:
        return True
    return False


async def test_connections_are_refused_after_close() -> None:
    sockets = await ListeningSockets.open(asyncio.Protocol, "127.0.0.1", 0)
    port = sockets.port
    sockets.close()
    await wait_until(lambda: is_refused(port))  # uvloop closes its handles in the next loop iteration.


async def test_port_in_use_raises_an_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(OSError, match="in use"):
        await ListeningSockets.open(asyncio.Protocol, "127.0.0.1", taken.getsockname()[1])


async def test_failed_open_leaks_no_file_descriptors(monkeypatch: pytest.MonkeyPatch) -> None:
    (await ListeningSockets.open(asyncio.Protocol, "127.0.0.1", 0)).close()
    await asyncio.sleep(0)  # By now the event loop has opened the files that it keeps for itself.
    before = open_files()
    dup_calls = 0
    dup = os.dup

    def fail_at_the_tenth(descriptor: int) -> int:
        nonlocal dup_calls
        dup_calls += 1
        if dup_calls == 10:
            raise OSError(errno.EMFILE, "too many open files")
        return dup(descriptor)

    monkeypatch.setattr(listening_sockets.os, "dup", fail_at_the_tenth)
    with pytest.raises(OSError, match="too many"):
        await ListeningSockets.open(asyncio.Protocol, "127.0.0.1", 0)
    await wait_until(lambda: open_files() <= before)


def open_files() -> int:
    return len(os.listdir("/proc/self/fd"))
