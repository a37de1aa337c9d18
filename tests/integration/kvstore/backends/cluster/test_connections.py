"""Tests the cluster backend's connections against raw sockets that break, stall or do not speak HTTP."""

import asyncio
import socket
import struct
import threading
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from kvstore.api.parsers.durations import duration_text
from kvstore.api.paths import LIVE, key_path
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.backends.cluster.pool.liveness_probe import LivenessProbe
from kvstore.backends.cluster.retries import hedging
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.backends.cluster.transport.sockets import KEEP_ALIVE, new_keepalive_socket
from kvstore.errors import KvstoreError, NoNodeReachable, OutcomeUnknown, ReadFailed, ReadTimedOut
from tests.support.requirements import cannot_run

pytestmark = pytest.mark.usefixtures("both_kinds_of_call")

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


class RawNode:
    """A server that sends the next bytes of its script for each request, or disconnects if the next entry is None.

    Like a paused process, it holds liveness probes while `running` is cleared, and responds to them when it resumes.
    """

    def __init__(self, script: list[bytes | None]) -> None:
        self.script = script
        self.running = asyncio.Event()
        self.running.set()
        self.requests: list[str] = []
        """The request lines that arrived."""
        self.got_request = asyncio.Event()
        self.got_probe = asyncio.Event()
        self.url = ""

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Handle one connection."""
        try:
            while headers := await reader.readuntil(b"\r\n\r\n"):
                lines = headers.decode("latin-1").splitlines()
                lengths = [line.split(":")[1] for line in lines if line.lower().startswith("content-length:")]
                await reader.readexactly(int(lengths[0]) if lengths else 0)
                if LIVE in lines[0]:
                    self.got_probe.set()
                    await self.running.wait()
                    writer.write(OK)
                    continue
                self.requests.append(lines[0])
                self.got_request.set()
                response = self.script.pop(0)
                if response is None:
                    break
                writer.write(response)
        except asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError:
            pass  # The client disconnected, or the test has ended.
        finally:
            writer.close()


class NodesWithoutRetries(Nodes):
    """Tries each node at most once for a request, as the command line does."""

    def __init__(self, endpoints: list[str]) -> None:
        super().__init__(endpoints, retry=False)

    async def request(self, method: str, path: str, timeout_s: float = 5.0, **options: Any) -> NodeResponse:
        """Send a request without a `timeout` query parameter."""
        return await self.send(Request(method, path, is_timed=False, **options), timeout_s)


@asynccontextmanager
async def raw_node(*script: bytes | None, host: str = "127.0.0.1") -> AsyncIterator[RawNode]:
    node = RawNode(list(script))
    server = await asyncio.start_server(node.serve, host, 0)
    async with server:
        node.url = f"http://{host}:{server.sockets[0].getsockname()[1]}"
        try:
            yield node
        finally:
            node.running.set()  # The server waits for its connections to close.


def http_response(status: int, body: str) -> bytes:
    return f"HTTP/1.1 {status} X\r\nContent-Length: {len(body)}\r\nKV-Receipt: n=3\r\n\r\n{body}".encode()


@pytest.mark.parametrize("method", ["PUT", "DELETE", "POST"])
async def test_write_is_not_sent_again_after_its_connection_breaks(method: str) -> None:
    async with (
        raw_node(OK, None, OK) as first,
        raw_node(OK) as second,
        NodesWithoutRetries([first.url, second.url]) as client,
    ):
        await client.request("GET", "/warm", only=first.url)  # The write reuses this connection.
        with pytest.raises(OutcomeUnknown, match="may or may not have been applied"):
            await client.request(method, "/v1/kv/k", body=b"v")
        assert [len(first.requests), len(second.requests)] == [2, 0]


@pytest.mark.alone
async def test_read_fails_over_and_later_reads_skip_the_unresponsive_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hedging, "QUIET_S", 0.1)
    async with (
        raw_node(b"", b"") as silent,
        raw_node(OK, OK) as other,
        NodesWithoutRetries([silent.url, other.url]) as client,
    ):
        start_s = time.monotonic()
        for _ in range(2):
            assert (await client.request("GET", "/v1/kv/k")).endpoint == other.url
        assert time.monotonic() - start_s < 2.5
        assert len(silent.requests) == 1, "the second read must skip the unresponsive node"


async def test_slow_node_may_still_respond_first_after_the_read_was_sent_to_another(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(hedging, "QUIET_S", 0.05)
    second_got_request = asyncio.Event()

    async def slow(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await second_got_request.wait()
        writer.write(OK)
        await writer.drain()
        writer.close()

    async def silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        second_got_request.set()
        await reader.read()
        writer.close()

    servers = [await asyncio.start_server(serve, "127.0.0.1", 0) for serve in (slow, silent)]
    urls = [f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}" for server in servers]
    async with servers[0], servers[1], NodesWithoutRetries(urls) as client:
        assert (await client.request("GET", "/v1/kv/k")).endpoint == urls[0]


@pytest.mark.alone
async def test_one_deadline_covers_all_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hedging, "QUIET_S", 0.1)
    async with raw_node(b"") as first, raw_node(b"") as second, NodesWithoutRetries([first.url, second.url]) as client:
        start_s = time.monotonic()
        with pytest.raises(ReadTimedOut, match="no response within"):
            await client.request("GET", "/v1/kv/k", timeout_s=0.5)
        assert 0.4 < time.monotonic() - start_s < 2
        assert [len(first.requests), len(second.requests)] == [1, 1]


async def test_write_is_sent_only_to_a_node_that_passes_the_liveness_probe() -> None:
    """A paused node gets no write. If a node pauses after it has received a write, the call fails early."""
    async with (
        raw_node(b"", b"") as paused,
        raw_node(OK, OK) as other,
        NodesWithoutRetries([paused.url, other.url]) as client,
    ):
        paused.running.clear()
        assert (await client.request("PUT", "/v1/kv/k", body=b"v", timeout_s=60)).endpoint == other.url
        assert paused.requests == []
        paused.running.set()
        writing = asyncio.create_task(client.request("PUT", "/v1/kv/k", body=b"v", timeout_s=60, only=paused.url))
        writing.add_done_callback(lambda _: paused.got_request.set())  # A write that fails unsent must end the wait.
        await paused.got_request.wait()
        paused.running.clear()
        start_s = time.monotonic()
        with pytest.raises(OutcomeUnknown, match="stopped responding"):
            await writing
        assert time.monotonic() - start_s < 30


def respond_while_rejecting_new_connections(server: socket.socket) -> None:
    """Act as a node at its connection limit, which responds to a write only after it has closed two new connections."""
    with server.accept()[0] as connection:
        connection.recv(65_536)
        connection.sendall(OK)
        connection.recv(65_536)
        for _ in range(2):
            server.accept()[0].close()
        connection.sendall(OK)
        while connection.recv(65_536):
            pass


async def test_node_that_closes_new_connections_counts_as_alive(unreachable_url: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=respond_while_rejecting_new_connections, args=[server], daemon=True).start()
        async with NodesWithoutRetries([f"http://127.0.0.1:{server.getsockname()[1]}", unreachable_url]) as client:
            assert (await client.request("PUT", "/v1/kv/k", body=b"v", timeout_s=60)).body == b"ok"


async def test_close_fails_a_write_that_waits_for_a_probe_instead_of_cancelling_it(unreachable_url: str) -> None:
    async with raw_node() as paused:
        paused.running.clear()
        async with NodesWithoutRetries([paused.url, unreachable_url]) as client:
            writing = asyncio.create_task(client.request("PUT", "/v1/kv/k", body=b"v", timeout_s=60))
            await paused.got_probe.wait()
        with pytest.raises(RuntimeError, match="closed"):
            await writing
        assert paused.requests == []


@pytest.mark.parametrize("ending", ["closed", "reset", "closed after a 408"])
async def test_write_succeeds_after_the_node_closed_an_idle_connection(ending: str) -> None:
    """The event loop has had no chance to notice the closed connection before the next write starts."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        requests = []

        def serve(connection: socket.socket) -> None:
            requests.append(connection.recv(10_000))
            connection.sendall(OK)

        async with NodesWithoutRetries([f"http://127.0.0.1:{server.getsockname()[1]}"]) as client:
            for _ in range(3):
                writing = asyncio.create_task(client.request("PUT", "/v1/kv/k", body=b"v", timeout_s=30))
                connection, _ = await asyncio.to_thread(server.accept)
                await asyncio.to_thread(serve, connection)
                assert (await writing).body == b"ok"
                if ending == "reset":
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                if ending == "closed after a 408":
                    connection.sendall(b"HTTP/1.1 408 Request Timeout\r\nContent-Length: 0\r\n\r\n")
                connection.close()  # The event loop does not run before the next request.
        assert len(requests) == 3


@pytest.mark.parametrize("iterations", range(12))
async def test_read_fails_without_a_timeout_whenever_a_new_connection_is_closed(iterations: int) -> None:
    async def close_soon(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for _ in range(iterations):
            await asyncio.sleep(0)
        writer.transport.abort()

    async with (
        await asyncio.start_server(close_soon, "127.0.0.1", 0) as server,
        NodesWithoutRetries([f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"]) as client,
    ):
        with pytest.raises((NoNodeReachable, ReadFailed)) as caught:
            await client.request("GET", "/v1/kv/k", timeout_s=30)
    assert not isinstance(caught.value, ReadTimedOut)


async def test_error_names_the_host_that_cannot_be_resolved(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_to_resolve(*_: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", fail_to_resolve)
    async with NodesWithoutRetries(["http://no-such-host.invalid:1"]) as client:
        with pytest.raises(NoNodeReachable, match=r"cannot resolve the host name 'no-such-host\.invalid'"):
            await client.request("GET", "/livez")


@pytest.mark.parametrize(
    ("banner", "message"),
    [
        (b"SSH-2.0-OpenSSH_9.2\r\n", "invalid HTTP response"),
        (http_response(405, "<html>"), "HTTP 405.*not a kvstore node"),
        (http_response(404, '{"error": "no such route"}'), "HTTP 404.*not a kvstore node"),
    ],
)
async def test_error_says_that_the_server_is_not_a_kvstore_node(banner: bytes, message: str) -> None:
    async with raw_node(banner) as other, NodesWithoutRetries([other.url]) as client:
        with pytest.raises(KvstoreError, match=message):
            await client.request("PUT", "/v1/kv/k", body=b"v")


async def test_endpoint_may_be_an_ipv6_address_without_brackets() -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError as error:
        cannot_run(f"there is no IPv6 loopback address: {error}")
    async with raw_node(OK, host="::1") as node, NodesWithoutRetries([node.url]) as client:  # without brackets
        assert (await client.request("GET", "/livez")).endpoint == node.url.replace("::1", "[::1]")


async def test_https_to_a_node_without_tls_suggests_http() -> None:
    async with raw_node(OK) as node, NodesWithoutRetries([node.url.replace("http:", "https:")]) as client:
        with pytest.raises(NoNodeReachable, match="write http:// before its address"):
            await client.request("PUT", "/v1/kv/k", body=b"v", timeout_s=0.5)


@pytest.mark.parametrize("body", ["", "<html>", "[1]", '{"code": 7}'])
async def test_error_response_without_problem_details_keeps_its_status(body: str) -> None:
    async with raw_node(http_response(502, body)) as node, NodesWithoutRetries([node.url]) as client:
        with pytest.raises(ReadFailed) as caught:
            await client.request("GET", "/v1/kv/k")
    assert caught.value.status == 502


async def test_node_without_a_quorum_is_not_tried_first_again() -> None:
    async with (
        raw_node(http_response(503, "{}")) as cut_off,
        raw_node(OK, OK) as other,
        NodesWithoutRetries([cut_off.url, other.url]) as client,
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
async def test_keys_are_percent_encoded_and_not_normalized(key: str | bytes, line: str) -> None:
    async with raw_node(OK) as node, NodesWithoutRetries([node.url]) as client:
        await client.request("GET", key_path(key))
        assert node.requests == [line]


async def test_query_parameters_are_percent_encoded() -> None:
    async with raw_node(OK) as node, NodesWithoutRetries([node.url]) as client:
        await client.request("GET", "/v1/kv", query={"prefix": "a b+c é"})
        assert node.requests == ["GET /v1/kv?prefix=a%20b%2Bc%20%C3%A9 HTTP/1.1"]


async def test_request_for_one_endpoint_is_sent_to_no_other(unreachable_url: str) -> None:
    async with (
        raw_node(OK) as first,
        raw_node(OK) as second,
        NodesWithoutRetries([first.url, unreachable_url]) as client,
    ):
        assert (await client.request("PUT", "/v1/kv/k", only=second.url)).endpoint == second.url
        with pytest.raises(NoNodeReachable):
            await client.request("PUT", "/v1/kv/k", only=unreachable_url)
        assert first.requests == []


@pytest.mark.quick_on("blocking")
async def test_retry_shortens_the_ttl_by_the_elapsed_time() -> None:
    async with raw_node(http_response(503, "{}"), OK) as node, Nodes([node.url]) as client:
        overloaded = '{"type": "urn:kvstore:overloaded", "code": "overloaded"}'
        retry_later = http_response(503, overloaded).replace(b"KV-Receipt: n=3", b"Retry-After: 1")
        node.script[0] = retry_later
        await client.send(Request("PUT", "/v1/kv/k", ttl_s=30, is_timed=False), 10)
        ttls = [float(line.split("ttl=")[1].split("ms")[0].split("s")[0]) for line in node.requests]
        assert ttls[0] == 30
        assert 20_000 <= ttls[1] <= 29_000 or 20 <= ttls[1] <= 29


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0.25, "250ms"), (2.0, "2s"), (90.0, "90s"), (1.5, "1500ms"), (0.0, "0s"), (315_360_000.0, "315360000s")],
)
def test_durations_are_formatted_as_nodes_parse_them(seconds: float, text: str) -> None:
    """Ten years in milliseconds have more digits than a node accepts, so long durations use seconds."""
    assert duration_text(seconds) == text
    assert len(duration_text(seconds + 10_000_000.001)) <= len("315360000ms")


def test_sockets_have_tcp_keepalive_enabled() -> None:
    address = socket.getaddrinfo("127.0.0.1", 1, type=socket.SOCK_STREAM)[0]
    with new_keepalive_socket(address) as sock:
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == KEEP_ALIVE["TCP_KEEPIDLE"]


async def test_closed_liveness_probe_sends_no_requests() -> None:
    """Calls may still be running after close(), for example if asyncio.gather() raised the error of another call."""
    probed: list[str] = []

    async def send_probe(endpoint: str, *_timeouts_s: float) -> None:
        probed.append(endpoint)

    probe = LivenessProbe(send_probe)
    assert await probe.check("http://127.0.0.1:7001") is None
    await probe.close()
    with pytest.raises(RuntimeError, match="closed"):
        await probe.check("http://127.0.0.1:7002")
    assert probed == ["http://127.0.0.1:7001"]
