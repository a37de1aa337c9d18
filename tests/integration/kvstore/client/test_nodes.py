"""Requests to sockets that misbehave: what was sent twice, what was not, and what is known of it in the end."""

from __future__ import annotations

import asyncio
import socket
import struct
import threading
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from kvstore.api.durations import duration_text
from kvstore.api.paths import LIVE, key_path
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.backends.cluster.pool.liveness_probe import LivenessProbe
from kvstore.backends.cluster.retries import attempts
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.backends.cluster.transport.sockets import KEEP_ALIVE, new_keepalive_socket
from kvstore.errors import KvstoreError, NoNodeReachable, OutcomeUnknown, ReadFailed, ReadTimedOut

NOBODY = "http://127.0.0.1:1"
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


class RawNode:
    """Answers request after request from a script; None hangs up instead. Unless paused it says that it is there."""

    def __init__(self, script: list[bytes | None]) -> None:
        self.script = script
        self.is_paused = False
        self.requests: list[str] = []
        """The request lines that arrived."""
        self.is_asked = asyncio.Event()
        self.is_looked_for = asyncio.Event()
        self.url = ""

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """One connection."""
        try:
            while head := await reader.readuntil(b"\r\n\r\n"):
                lines = head.decode("latin-1").splitlines()
                lengths = [line.split(":")[1] for line in lines if line.lower().startswith("content-length:")]
                await reader.readexactly(int(lengths[0]) if lengths else 0)
                if LIVE in lines[0]:
                    self.is_looked_for.set()
                    writer.write(b"" if self.is_paused else OK)
                    continue
                self.requests.append(lines[0])
                self.is_asked.set()
                answer = self.script.pop(0)
                if answer is None:
                    break
                writer.write(answer)
        except (asyncio.IncompleteReadError, asyncio.CancelledError):
            pass  # the client, or the test, is done
        finally:
            writer.close()


class Once(Nodes):
    """As the command line has it."""

    def __init__(self, endpoints: list[str]) -> None:
        super().__init__(endpoints, retry=False)

    async def request(self, method: str, path: str, timeout_s: float = 5.0, **more: Any) -> NodeResponse:
        """Asks once."""
        return await self.send(Request(method, path, is_timed=False, **more), timeout_s)


@asynccontextmanager
async def scripted(*script: bytes | None, host: str = "127.0.0.1") -> AsyncIterator[RawNode]:
    node = RawNode(list(script))
    server = await asyncio.start_server(node.serve, host, 0)
    async with server:
        node.url = f"http://{host}:{server.sockets[0].getsockname()[1]}"
        yield node
        server.close()


def problem(status: int, body: str) -> bytes:
    return f"HTTP/1.1 {status} X\r\nContent-Length: {len(body)}\r\nKV-Receipt: n=3\r\n\r\n{body}".encode()


@pytest.mark.parametrize("method", ["PUT", "DELETE", "POST"])
async def test_a_write_whose_connection_broke_is_never_sent_again(method: str) -> None:
    async with scripted(OK, None, OK) as first, scripted(OK) as second, Once([first.url, second.url]) as client:
        await client.request("GET", "/warm", only=first.url)  # so that a kept-alive connection breaks
        with pytest.raises(OutcomeUnknown, match="may or may not have been applied"):
            await client.request(method, "/v1/kv/k", body=b"v")
        assert [len(first.requests), len(second.requests)] == [2, 0]


async def test_a_read_goes_on_to_the_next_node_when_one_is_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempts, "QUIET_S", 0.1)
    async with scripted(b"", b"") as silent, scripted(OK, OK) as other, Once([silent.url, other.url]) as client:
        began = time.monotonic()
        for _ in range(2):
            assert (await client.request("GET", "/v1/kv/k")).endpoint == other.url
        assert time.monotonic() - began < 2.5
        assert len(silent.requests) == 1, "it was passed over by the second request"


async def test_who_was_silent_may_still_be_the_first_to_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempts, "QUIET_S", 0.05)
    is_second_asked = asyncio.Event()

    async def slow(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await is_second_asked.wait()
        writer.write(OK)
        await writer.drain()
        writer.close()

    async def silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        is_second_asked.set()
        await reader.read()
        writer.close()

    servers = [await asyncio.start_server(serve, "127.0.0.1", 0) for serve in (slow, silent)]
    urls = [f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}" for server in servers]
    async with servers[0], servers[1], Once(urls) as client:
        assert (await client.request("GET", "/v1/kv/k")).endpoint == urls[0]


async def test_one_time_holds_for_all_nodes_together(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempts, "QUIET_S", 0.1)
    async with scripted(b"") as first, scripted(b"") as second, Once([first.url, second.url]) as client:
        began = time.monotonic()
        with pytest.raises(ReadTimedOut, match="no response within"):
            await client.request("GET", "/v1/kv/k", timeout_s=0.5)
        assert 0.4 < time.monotonic() - began < 2
        assert [len(first.requests), len(second.requests)] == [1, 1]


async def test_a_write_goes_to_a_node_that_shows_signs_of_life() -> None:
    """It is not lost at one that is paused; one that pauses with a write in hand is not waited for."""
    async with scripted(b"", b"") as paused, scripted(OK, OK) as other, Once([paused.url, other.url]) as client:
        paused.is_paused = True
        assert (await client.request("PUT", "/v1/kv/k", body=b"v", timeout_s=60)).endpoint == other.url
        assert paused.requests == []
        paused.is_paused = False
        writing = asyncio.create_task(client.request("PUT", "/v1/kv/k", body=b"v", timeout_s=60, only=paused.url))
        await paused.is_asked.wait()
        paused.is_paused = True
        began = time.monotonic()
        with pytest.raises(OutcomeUnknown, match="stopped responding"):
            await writing
        assert time.monotonic() - began < 30


def answer_while_others_are_turned_away(server: socket.socket) -> None:
    """As a node with no room for another connection does; what it has in hand takes until it was looked for twice."""
    with server.accept()[0] as connection:
        connection.recv(65_536)
        connection.sendall(OK)
        connection.recv(65_536)
        for _ in range(2):
            server.accept()[0].close()
        connection.sendall(OK)
        while connection.recv(65_536):
            pass


async def test_a_node_that_takes_no_more_connections_is_still_there() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=answer_while_others_are_turned_away, args=[server], daemon=True).start()
        async with Once([f"http://127.0.0.1:{server.getsockname()[1]}", NOBODY]) as client:
            assert (await client.request("PUT", "/v1/kv/k", body=b"v", timeout_s=60)).body == b"ok"


async def test_closing_ends_a_write_that_waits_for_a_sign_of_life_and_does_not_call_it_cancelled() -> None:
    async with scripted() as paused:
        paused.is_paused = True
        async with Once([paused.url, NOBODY]) as client:
            writing = asyncio.create_task(client.request("PUT", "/v1/kv/k", body=b"v", timeout_s=60))
            await paused.is_looked_for.wait()
        with pytest.raises(RuntimeError, match="closed"):
            await writing
        assert paused.requests == []


@pytest.mark.parametrize("how", ["closed", "reset", "said something and closed"])
async def test_a_connection_that_ended_while_idle_is_no_reason_for_doubt(how: str) -> None:
    """Neither the event loop, which was busy, nor a closed listener has told the client."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        requests = []

        def serve(connection: socket.socket) -> None:
            requests.append(connection.recv(10_000))
            connection.sendall(OK)

        async with Once([f"http://127.0.0.1:{server.getsockname()[1]}"]) as client:
            for _ in range(3):
                asking = asyncio.create_task(client.request("PUT", "/v1/kv/k", body=b"v", timeout_s=30))
                connection, _ = await asyncio.to_thread(server.accept)
                await asyncio.to_thread(serve, connection)
                assert (await asking).body == b"ok"
                if how == "reset":
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                if how == "said something and closed":
                    connection.sendall(b"HTTP/1.1 408 Request Timeout\r\nContent-Length: 0\r\n\r\n")
                connection.close()  # and nothing is awaited before the next request
        assert len(requests) == 3


async def test_a_name_that_nobody_knows_is_said_in_words() -> None:
    async with Once(["http://no-such-host.invalid:1"]) as client:
        with pytest.raises(NoNodeReachable, match=r"cannot resolve the host name 'no-such-host\.invalid'"):
            await client.request("GET", "/livez")


@pytest.mark.parametrize(
    ("banner", "told"),
    [
        (b"SSH-2.0-OpenSSH_9.2\r\n", "invalid HTTP response"),
        (problem(405, "<html>"), "HTTP 405.*not a kvstore node"),
        (problem(404, '{"error": "no such route"}'), "HTTP 404.*not a kvstore node"),
    ],
)
async def test_another_program_is_told_from_a_node(banner: bytes, told: str) -> None:
    async with scripted(banner) as other, Once([other.url]) as client:
        with pytest.raises(KvstoreError, match=told):
            await client.request("PUT", "/v1/kv/k", body=b"v")


async def test_a_node_may_have_an_ipv6_address() -> None:
    try:
        async with scripted(OK, host="::1") as node, Once([node.url]) as client:  # without brackets
            assert (await client.request("GET", "/livez")).endpoint == node.url.replace("::1", "[::1]")
    except OSError as error:
        pytest.skip(f"no IPv6 here: {error}")


async def test_tls_is_told_from_nobody_there() -> None:
    async with scripted(OK) as node, Once([node.url.replace("http:", "https:")]) as client:
        with pytest.raises(NoNodeReachable, match="use http:// instead of https://"):
            await client.request("PUT", "/v1/kv/k", body=b"v")


@pytest.mark.parametrize("body", ["", "<html>", "[1]", '{"code": 7}'])
async def test_an_error_that_is_no_problem_object_is_still_one(body: str) -> None:
    async with scripted(problem(502, body)) as node, Once([node.url]) as client:
        with pytest.raises(ReadFailed) as caught:
            await client.request("GET", "/v1/kv/k")
    assert caught.value.status == 502


async def test_a_node_short_of_replicas_is_not_asked_first_again() -> None:
    async with (
        scripted(problem(503, "{}")) as cut_off,
        scripted(OK, OK) as other,
        Once([cut_off.url, other.url]) as client,
    ):
        for _ in range(2):
            assert (await client.request("GET", "/v1/kv/k")).endpoint == other.url
        assert len(cut_off.requests) == 1


@pytest.mark.parametrize(
    ("key", "line"),
    [
        ("a/../b//", "GET /v1/kv/a/../b// HTTP/1.1"),
        ("a%2Fb+c d?e#f", "GET /v1/kv/a%252Fb%2Bc%20d%3Fe%23f HTTP/1.1"),
        ("🦆", "GET /v1/kv/%F0%9F%A6%86 HTTP/1.1"),
        (b"\xff", "GET /v1/kv/%FF HTTP/1.1"),
        ("..", "GET /v1/kv/.. HTTP/1.1"),
    ],
)
async def test_keys_are_sent_as_they_are(key: str | bytes, line: str) -> None:
    async with scripted(OK) as node, Once([node.url]) as client:
        await client.request("GET", key_path(key))
        assert node.requests == [line]


async def test_queries_are_escaped() -> None:
    async with scripted(OK) as node, Once([node.url]) as client:
        await client.request("GET", "/v1/kv", query={"prefix": "a b+c é"})
        assert node.requests == ["GET /v1/kv?prefix=a%20b%2Bc%20%C3%A9 HTTP/1.1"]


async def test_only_the_node_that_is_named_is_asked() -> None:
    async with scripted(OK) as first, scripted(OK) as second, Once([first.url, NOBODY]) as client:
        assert (await client.request("PUT", "/v1/kv/k", only=second.url)).endpoint == second.url
        with pytest.raises(NoNodeReachable):
            await client.request("PUT", "/v1/kv/k", only=NOBODY)
        assert first.requests == []


async def test_a_value_lasts_no_longer_for_having_been_written_late() -> None:
    async with scripted(problem(503, "{}"), OK) as node, Nodes([node.url]) as client:
        late = problem(503, "{}").replace(b"KV-Receipt: n=3", b"Retry-After: 1")
        node.script[0] = late
        await client.send(Request("PUT", "/v1/kv/k", ttl_s=30, is_timed=False), 10)
        asked = [float(line.split("ttl=")[1].split("ms")[0].split("s")[0]) for line in node.requests]
        assert asked[0] == 30
        assert 20_000 <= asked[1] <= 29_000 or 20 <= asked[1] <= 29


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0.25, "250ms"), (2.0, "2s"), (90.0, "90s"), (1.5, "1500ms"), (0.0, "0s"), (315_360_000.0, "315360000s")],
)
def test_durations_are_written_as_nodes_read_them(seconds: float, text: str) -> None:
    """Ten years in milliseconds have more digits than a node takes."""
    assert duration_text(seconds) == text
    assert len(duration_text(seconds + 10_000_000.001)) <= len("315360000ms")


def test_a_machine_that_vanished_is_noticed() -> None:
    address = socket.getaddrinfo("127.0.0.1", 1, type=socket.SOCK_STREAM)[0]
    with new_keepalive_socket(address) as made:
        assert made.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert made.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == KEEP_ALIVE["TCP_KEEPIDLE"]


async def test_a_client_that_is_closed_asks_no_node_for_a_sign_of_life() -> None:
    """Its other calls may still be under way, as where asyncio.gather() passes the error of one on."""
    asked: list[str] = []

    async def ask(endpoint: str, _timeout_s: float) -> None:
        asked.append(endpoint)

    life = LivenessProbe(ask)
    assert await life.check("http://127.0.0.1:7001") is None
    await life.close()
    with pytest.raises(RuntimeError, match="closed"):
        await life.check("http://127.0.0.1:7002")
    assert asked == ["http://127.0.0.1:7001"]
