"""A property of every HTTP server in kvstore: a request gets the response that it gets on a connection of its own.

The client acts as a proxy does. It sends random requests of different users over one connection, and opens another only
after a response with `Connection: close`. No request changes what a later one reads, so the responses are comparable.
"""

import asyncio
import re
import socket
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

import pytest
from aiohttp import http_parser, web_protocol

import kvstore
from kvstore.tools.consul.http.server import Gateway
from kvstore.tools.consul.settings import Settings
from kvstore.tools.copy.metrics import serving_metrics
from tests.support.tiers import with_seeds

HOST = "127.0.0.1"
TOKEN = "the-token-of-this-test"
AUTHORIZATION = f"Authorization: Bearer {TOKEN}"
FIELDS = [
    AUTHORIZATION,
    "Authorization: Basic",
    "Accept: image/png",
    "Accept: application/openmetrics-text; version=1.0.0",
    "Content-Encoding: gzip",
    "Content-Type: text/plain",
    'If-Match: "0000000000000001"',
    "Origin: http://other.example",
    "User-Agent: test",
]
"""The fields that a request may have as a header or as a trailer."""
CONNECTION_HEADERS = [
    "Connection: close",
    "Connection: upgrade\r\nUpgrade: h2c",
    "Connection: upgrade\r\nUpgrade: websocket",
    "Expect: 100-continue",
    "Expect: something-else",
]
TARGETS = [
    *("GET /v1/kv/read", "HEAD /v1/kv/read", "GET /v1/kv/absent", "HEAD /nowhere", "GET /metrics", "HEAD /metrics"),
    *("PUT /v1/kv/written", "PUT /v1/kv/written", "PUT /v1/kv/written", "PATCH /v1/kv/read", "OPTIONS /v1/kv/read"),
]
BODIES = [b"", b"value", b"x" * 3_000, b"\r\n\r\nGET /v1/kv/read HTTP/1.1\r\nHost: localhost\r\n\r\n"]
FRAMINGS = ["none", "none", "length", "length", "chunks", "trailer", "trailer", "HTTP/1.0", "withheld", "malformed"]
VARYING = re.compile(rb'[0-9a-f]{8}-[0-9a-f]{12}|\b[0-9a-f]{16}\b|"turn":[0-9]+')
"""Matches a request id, a version or a queue ticket."""


class Request(NamedTuple):
    data: bytes
    framing: str
    ends_pipeline: bool
    """Whether a client must wait for the response before it sends another request."""


class Response(NamedTuple):
    status: int
    content_type: str | None
    body: bytes


def draw_request(random):
    framing = random.choice(FRAMINGS)
    fields = [*random.sample(FIELDS[2:], random.choice([0, 0, 1, 2])), *random.choice([[], *[[AUTHORIZATION]] * 3])]
    connection_header = random.choice(CONNECTION_HEADERS) if random.random() < 0.3 else ""
    body = b"" if framing in ("none", "withheld") else random.choice(BODIES)
    if framing in ("chunks", "trailer"):
        fields.append("Transfer-Encoding: chunked")
        extension = random.choice([b"", b";a=b"])
        chunks = [b"%x%b\r\n%b\r\n" % (len(part), extension, part) for part in (body[:3], body[3:]) if part]
        # Only the last field may repeat a header, because the C parser rejects the request itself for an earlier one.
        trailers = [*random.choice([[], ["X-Checksum: 1"]]), random.choice(FIELDS)] if framing == "trailer" else []
        body = b"".join(chunks) + "\r\n".join(["0", *trailers, "", ""]).encode()
    elif framing == "withheld":  # The client waits for 100 Continue, and sends no body after a rejection.
        fields.append("Content-Length: 5")
        connection_header = "Expect: something-else"
    elif framing == "malformed":
        fields.append("Content-Length: five")
        body = b""
    elif framing != "none":
        fields.append(f"Content-Length: {len(body)}")
    version = "HTTP/1.1"
    if framing == "HTTP/1.0":
        version, connection_header = framing, "Connection: keep-alive"
    lines = [f"{random.choice(TARGETS)} {version}", "Host: localhost", *fields, *filter(None, [connection_header])]
    ends_pipeline = framing in ("withheld", "malformed") or connection_header == "Connection: close"
    return Request("\r\n".join([*lines, "", ""]).encode() + body, framing, ends_pipeline)


async def read_response(reader, request):
    """Return the final response to a request, and whether the connection may be used again."""
    while (head := (await reader.readuntil(b"\r\n\r\n")).decode().lower()).split()[1] == "100":
        pass
    headers = dict(line.split(": ", 1) for line in head.split("\r\n")[1:-2])
    is_open = headers.get("connection", "keep-alive" if head.startswith("http/1.1") else "close") == "keep-alive"
    has_body = is_open or request.framing != "malformed"  # The text of a parser's error quotes the bytes around it.
    size = int(headers.get("content-length", 0)) if has_body and not request.data.startswith(b"HEAD") else 0
    body = VARYING.sub(b"", await reader.readexactly(size))
    return Response(int(head.split()[1]), headers.get("content-type"), body), is_open


async def exchange(port, requests, pipeline_size=lambda _: 1):
    """Send the requests over as few connections as the server allows, and return the responses."""
    responses = []
    while len(responses) < len(requests):
        reader, writer = await asyncio.open_connection(HOST, port)
        with closing(writer):
            is_open = True
            while is_open and (remaining := requests[len(responses) :]):
                pipeline = remaining[: pipeline_size(remaining)]
                writer.write(b"".join(request.data for request in pipeline))
                for request in pipeline:
                    async with asyncio.timeout(20):
                        response, is_open = await read_response(reader, request)
                    responses.append(response)
                    if not is_open:
                        break
    return responses


@asynccontextmanager
async def running_gateway(directory):
    settings = Settings(
        host=HOST, port=0, tls=None, caller_token=TOKEN, allowed_hosts=frozenset(), datacenter="dc1", node_name="a",
        state_prefix="_consul/", session_ttl_min_s=10, clock_allowance_s=0, waiters_max=10,
    )  # fmt: skip
    async with kvstore.connect_async(f"file:{directory}/store.db", consistency="strong") as client:
        port = asyncio.get_running_loop().create_future()
        serving = asyncio.create_task(Gateway(client, settings).serve(port.set_result))
        try:
            yield await port
        finally:
            serving.cancel()
            with suppress(asyncio.CancelledError):
                await serving


@asynccontextmanager
async def running_copy_metrics():
    lag = SimpleNamespace(seconds=0, ping_forever=asyncio.Event().wait)
    follower = SimpleNamespace(lag=lag, has_caught_up=True, report=SimpleNamespace(refused=[], written=0, deleted=0))
    with socket.create_server((HOST, 0)) as listener:
        async with serving_metrics(listener, follower):
            yield listener.getsockname()[1]


@with_seeds(1, 30)
@pytest.mark.parametrize("parser", ["HttpRequestParserC", "HttpRequestParserPy"])
@pytest.mark.parametrize("server", ["node", "node without fast path", "gateway", "copy metrics"])
async def test_request_gets_the_same_response_on_a_shared_connection(
    server, parser, seeds, start_node, tmp_path, monkeypatch
):
    monkeypatch.setattr(web_protocol, "HttpRequestParser", getattr(http_parser, parser))
    async with AsyncExitStack() as stack:
        if server == "gateway":
            # At the shutdown, aiohttp would wait for the bodies that the client has withheld.
            monkeypatch.setattr("kvstore.tools.consul.http.server.SHUTDOWN_S", 0.1)
            port = await stack.enter_async_context(running_gateway(tmp_path))
        elif server == "copy metrics":
            port = await stack.enter_async_context(running_copy_metrics())
        else:
            (tmp_path / "token").write_text(TOKEN)
            node = await start_node(root_token_file=tmp_path / "token", disable_http_fast_path=server != "node")
            port = node.port
        for key in ("read", "written"):
            put = f"PUT /v1/kv/{key} HTTP/1.1\r\nHost: localhost\r\n{AUTHORIZATION}\r\nContent-Length: 1\r\n\r\nv"
            await exchange(port, [Request(put.encode(), "length", False)])
        for seed in seeds:
            await check_sequence(port, seed, is_node=server.startswith("node"))


async def check_sequence(port, seed, *, is_node):
    random = Random(seed)
    requests = [draw_request(random) for _ in range(60)]
    if is_node:  # A node's metrics count the requests.
        requests = [request._replace(data=request.data.replace(b"/metrics", b"/livez")) for request in requests]

    def pipeline_size(remaining):
        """A parse error also rejects the requests that arrive with it. Only a node isolates the error of a trailer."""
        size, wanted = 1, min(random.choice([1, 2, 4]), len(remaining))
        while size < wanted and not remaining[size - 1].ends_pipeline and remaining[size].framing != "malformed":
            if remaining[size - 1].framing == "trailer" and not is_node:
                break
            size += 1
        return size

    alone = [(await exchange(port, [request]))[0] for request in requests]
    assert 200 in {response.status for response in alone}
    for shared in (await exchange(port, requests), await exchange(port, requests, pipeline_size)):
        for index, response in enumerate(shared):
            assert response == alone[index], (seed, requests[max(0, index - 1) : index + 2])
