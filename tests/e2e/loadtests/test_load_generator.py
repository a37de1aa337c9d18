"""The open-loop and closed-loop load generators, against a server with fixed responses."""

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import Future

import pytest

from loadtests.bench.load_generator import Addresses, OpenLoopLoad, Script, run_closed_loop

RESPONSES = {
    b"/ok": b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok",
    b"/later": b"HTTP/1.1 503 Service Unavailable\r\nRetry-After: 1\r\nContent-Length: 0\r\n\r\n",
    b"/never": b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n",
    b"/close": b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n",
}


async def _serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Send the fixed response for each path. Never respond to /silent, and close the connection on /cut."""
    try:
        while headers := await reader.readuntil(b"\r\n\r\n"):
            path = headers.split(b" ")[1]
            if path == b"/cut":
                break
            if path in RESPONSES:
                writer.write(RESPONSES[path])
    except asyncio.IncompleteReadError, ConnectionError:
        pass
    finally:
        writer.close()


@pytest.fixture
async def addresses() -> AsyncIterator[Addresses]:
    """Start two servers and yield their addresses."""
    servers = [await asyncio.start_server(_serve, "127.0.0.1", 0) for _ in range(2)]
    yield [("127.0.0.1", server.sockets[0].getsockname()[1]) for server in servers]
    for server in servers:
        server.close()


@pytest.fixture
def addresses_in_thread() -> Iterator[Addresses]:
    """Start a server in a thread, for load generators that run their own event loop."""
    started: Future[tuple[int, asyncio.AbstractEventLoop, asyncio.Event]] = Future()

    async def serve() -> None:
        is_done = asyncio.Event()
        async with await asyncio.start_server(_serve, "127.0.0.1", 0) as server:
            started.set_result((server.sockets[0].getsockname()[1], asyncio.get_running_loop(), is_done))
            await is_done.wait()

    thread = threading.Thread(target=asyncio.run, args=(serve(),))
    thread.start()
    port, loop, is_done = started.result()
    yield [("127.0.0.1", port)]
    loop.call_soon_threadsafe(is_done.set)
    thread.join()


async def run(
    addresses: Addresses, *paths: str, timeout_s: float = 30.0, **limits: int
) -> tuple[OpenLoopLoad, list[int]]:
    """Send 100 requests that cycle through the paths. Return the generator and each status (0 for no response)."""
    statuses: dict[int, int] = {}

    def make_request(number: int) -> bytes:
        return f"GET {paths[number % len(paths)]} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()

    load = OpenLoopLoad(
        addresses, make_request, rate=2_000, seconds=0.05, timeout_s=timeout_s, on_end=statuses.__setitem__, **limits
    )
    await load.open(4)
    await load.run()
    return load, [statuses[number] for number in sorted(statuses)]


async def test_each_request_is_counted_once_under_its_outcome(addresses: Addresses) -> None:
    load, statuses = await run(addresses, "/ok", "/later", "/never", "/close", "/cut")
    stats = load.stats
    assert statuses == [200, 503, 503, 200, 0] * 20
    assert (stats.offered, len(stats.succeeded), len(stats.rejected), stats.other) == (100, 40, 20, {503: 20})
    assert (stats.unanswered, stats.unsent) == (20, 0)
    assert stats.goodput == 800


async def test_request_without_a_response_times_out(addresses: Addresses) -> None:
    load, statuses = await run(addresses, "/ok", "/silent", timeout_s=1.0)
    assert statuses == [200, 0] * 50
    assert (len(load.stats.succeeded), load.stats.unanswered) == (50, 50)


async def test_request_is_not_sent_when_no_connection_is_free(addresses: Addresses) -> None:
    load, statuses = await run(addresses, "/silent", timeout_s=1.0, connections_max=10)
    assert (load.stats.unsent, load.stats.unanswered) == (90, 10)
    assert statuses == [0] * 100


async def test_requests_to_an_unreachable_server_count_as_unanswered(unused_tcp_port: int) -> None:
    load, statuses = await run([("127.0.0.1", unused_tcp_port)], "/ok")
    assert (load.stats.unanswered, statuses) == (100, [0] * 100)


def test_closed_loop_scripts_receive_each_response_and_can_finish(addresses_in_thread: Addresses) -> None:
    responses: list[bytes] = []

    def script(paths: tuple[str, ...]) -> Script:
        for path in paths:
            response = yield f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()
            responses.append(response)

    stats = run_closed_loop(
        addresses_in_thread, [script(("/ok", "/later", "/never")), script(("/ok", "/ok")), script(())], None
    )
    assert sorted(responses) == sorted([RESPONSES[b"/ok"]] * 3 + [RESPONSES[b"/later"], RESPONSES[b"/never"]])
    assert (stats.offered, len(stats.succeeded), len(stats.rejected), stats.other) == (5, 3, 1, {503: 1})


def test_closed_loop_scripts_are_stopped_at_the_deadline(addresses_in_thread: Addresses) -> None:
    def script(path: str) -> Script:
        while True:
            yield f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()

    stats = run_closed_loop(addresses_in_thread, [script("/ok"), script("/silent")], 0.2)
    assert stats.offered - 2 <= len(stats.succeeded) < stats.offered
    assert stats.goodput > 0
