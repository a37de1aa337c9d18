"""The clients that make load, against a server whose answers are known."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import Future

import pytest

from loadtests.bench.load_generator import Addresses, OpenLoopLoad, Script, run_closed_loop

ANSWERS = {
    b"/ok": b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok",
    b"/later": b"HTTP/1.1 503 Service Unavailable\r\nRetry-After: 1\r\nContent-Length: 0\r\n\r\n",
    b"/never": b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n",
    b"/close": b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n",
}


async def _serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """/silent is never answered, /cut ends the connection."""
    try:
        while head := await reader.readuntil(b"\r\n\r\n"):
            path = head.split(b" ")[1]
            if path == b"/cut":
                break
            if path in ANSWERS:
                writer.write(ANSWERS[path])
    except (asyncio.IncompleteReadError, ConnectionError):
        pass
    finally:
        writer.close()


@pytest.fixture
async def addresses() -> AsyncIterator[Addresses]:
    """Two servers."""
    servers = [await asyncio.start_server(_serve, "127.0.0.1", 0) for _ in range(2)]
    yield [("127.0.0.1", server.sockets[0].getsockname()[1]) for server in servers]
    for server in servers:
        server.close()


@pytest.fixture
def addresses_in_thread() -> Iterator[Addresses]:
    """A server for clients that have a loop of their own."""
    found: Future[tuple[int, asyncio.AbstractEventLoop, asyncio.Event]] = Future()

    async def serve() -> None:
        is_over = asyncio.Event()
        async with await asyncio.start_server(_serve, "127.0.0.1", 0) as server:
            found.set_result((server.sockets[0].getsockname()[1], asyncio.get_running_loop(), is_over))
            await is_over.wait()

    thread = threading.Thread(target=asyncio.run, args=(serve(),))
    thread.start()
    port, loop, is_over = found.result()
    yield [("127.0.0.1", port)]
    loop.call_soon_threadsafe(is_over.set)
    thread.join()


async def run(
    addresses: Addresses, *paths: str, patience_s: float = 30.0, **limits: int
) -> tuple[OpenLoopLoad, list[int]]:
    """A hundred requests for these paths in turn, and what each came to."""
    told: dict[int, int] = {}

    def make(number: int) -> bytes:
        return f"GET {paths[number % len(paths)]} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()

    load = OpenLoopLoad(
        addresses, make, rate=2_000, seconds=0.05, timeout_s=patience_s, on_end=told.__setitem__, **limits
    )
    await load.open(4)
    await load.run()
    return load, [told[number] for number in sorted(told)]


async def test_each_request_is_counted_once_for_what_it_came_to(addresses: Addresses) -> None:
    load, told = await run(addresses, "/ok", "/later", "/never", "/close", "/cut")
    tally = load.stats
    assert told == [200, 503, 503, 200, 0] * 20
    assert (tally.offered, len(tally.succeeded), len(tally.rejected), tally.other) == (100, 40, 20, {503: 20})
    assert (tally.unanswered, tally.unsent) == (20, 0)
    assert tally.goodput == 800


async def test_who_is_not_answered_hangs_up(addresses: Addresses) -> None:
    load, told = await run(addresses, "/ok", "/silent", patience_s=1.0)
    assert told == [200, 0] * 50
    assert (len(load.stats.succeeded), load.stats.unanswered) == (50, 50)


async def test_what_finds_no_connection_is_not_sent(addresses: Addresses) -> None:
    load, told = await run(addresses, "/silent", patience_s=1.0, connections_max=10)
    assert (load.stats.unsent, load.stats.unanswered) == (90, 10)
    assert told == [0] * 100


async def test_a_server_that_is_not_there_is_silent(unused_tcp_port: int) -> None:
    load, told = await run([("127.0.0.1", unused_tcp_port)], "/ok")
    assert (load.stats.unanswered, told) == (100, [0] * 100)


def test_patient_clients_are_told_each_answer_and_may_end(addresses_in_thread: Addresses) -> None:
    told: list[bytes] = []

    def script(paths: tuple[str, ...]) -> Script:
        for path in paths:
            answer = yield f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()
            told.append(answer)

    tally = run_closed_loop(
        addresses_in_thread, [script(("/ok", "/later", "/never")), script(("/ok", "/ok")), script(())], None
    )
    assert sorted(told) == sorted([ANSWERS[b"/ok"]] * 3 + [ANSWERS[b"/later"], ANSWERS[b"/never"]])
    assert (tally.offered, len(tally.succeeded), len(tally.rejected), tally.other) == (5, 3, 1, {503: 1})


def test_patient_clients_are_stopped_when_their_time_is_over(addresses_in_thread: Addresses) -> None:
    def script(path: str) -> Script:
        while True:
            yield f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()

    tally = run_closed_loop(addresses_in_thread, [script("/ok"), script("/silent")], 0.2)
    assert tally.offered - 2 <= len(tally.succeeded) < tally.offered
    assert tally.goodput > 0
