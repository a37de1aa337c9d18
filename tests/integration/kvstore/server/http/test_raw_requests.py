"""Tests of malformed and unusual requests, including request smuggling, which are sent as raw bytes."""

import asyncio
import json
import time

import pytest

from kvstore.server.http.connections import connection
from tests.integration.kvstore.server.http.in_process_node import HttpNode, StartNode
from tests.integration.kvstore.server.http.probes import body_bytes, is_live, wait_until
from tests.integration.kvstore.server.http.raw_http import CLOSE, HOST, exchange, read_headers, status_of


@pytest.fixture(autouse=True)
def short_linger(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the time for which the server waits for the rest of a rejected body before it closes the connection."""
    monkeypatch.setattr(connection, "LINGER_S", 0.05)


@pytest.mark.parametrize(
    "request_bytes",
    [
        b"PUT /v1/kv/k HTTP/1.1\r\n" + HOST + b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        b"PUT /v1/kv/k HTTP/1.1\r\n" + HOST + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\nab",
        b"PUT /v1/kv/k HTTP/1.1\r\n" + HOST + b"Content-Length: 1\r\nContent-Length: 1\r\n\r\na",
        b"PUT /v1/kv/k HTTP/1.1\r\n" + HOST + b"Content-Length: +5\r\n\r\nhello",
        b"PUT /v1/kv/k HTTP/1.1\r\n" + HOST + b"Content-Length: -1\r\n\r\n",
        b"PUT /v1/kv/k HTTP/1.1\r\n" + HOST + b"Content-Length: 1_0\r\n\r\n0123456789",
        b"PUT /v1/kv/k HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: xchunked\r\n\r\n0\r\n\r\n",
        b"PUT /v1/kv/k HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\nzz\r\n\r\n",
        b"GET /v1/kv/k HTTP/1.1\r\n" + HOST + b"X-Folded: a\r\n b\r\n\r\n",
        b"GET /v1/kv/k HTTP/1.1\r\n" + HOST + b"X-Nul: a\0b\r\n\r\n",
        b"GET /v1/kv/k HTTP/1.1\r\n" + HOST + b"X-Space : a\r\n\r\n",
        b"GET /v1/kv/k HTTP/1.1\r\nHost: 127.0.0.1\nX: y\n\n",
        b"GET /v1/kv/k HTTP/1.1\r\nHost: 127.0.0.1\r\nHost: 127.0.0.1\r\n\r\n",
        b"GET /v1/kv/k HTTP/1.1\r\n\r\n",
        b"GET /v1/kv/k HTTP/1.1\r\nHost: \r\n" + CLOSE + b"\r\n",
        b"GET /v1/kv/k HTTP/1.1\r\nHost: a b\r\n" + CLOSE + b"\r\n",
        b"GET /v1/kv/\xf0\x9f\x98\x80 HTTP/1.1\r\n" + HOST + b"\r\n",
        b"GET https://127.0.0.1/v1/kv/k HTTP/1.1\r\n" + HOST + b"\r\n",
        b"GET http://user@127.0.0.1/v1/kv/k HTTP/1.1\r\n" + HOST + b"\r\n",
        b"GET * HTTP/1.1\r\n" + HOST + b"\r\n",
        b"PUT /v1/kv/k HTTP/1.0\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n",
        b"GET v1/kv/k HTTP/1.1\r\n" + HOST + b"\r\n",
        b"noise\r\n\r\n",
        b"PUT /v1/kv/a b HTTP/1.1\r\n" + HOST + b"\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + b"\x00" * 64,
    ],
)
async def test_malformed_request_returns_400_and_closes_the_connection(node: HttpNode, request_bytes: bytes) -> None:
    response = await exchange(node.port, request_bytes)
    assert status_of(response) == 400
    document = json.loads(response.partition(b"\r\n\r\n")[2])
    assert document["code"] == "bad-request"
    assert b"evil" not in response
    assert response.count(b"\r\nDate: ") == 1
    assert b"Connection: close" in response
    assert node.records == {}
    assert await is_live(node)


@pytest.mark.parametrize("version", [b"HTTP/0.9", b"HTTP/2.0", b"HTTP/1.2", b"HTTP/3.1"])
async def test_unsupported_http_version_is_rejected(node: HttpNode, version: bytes) -> None:
    response = await exchange(node.port, b"GET /livez " + version + b"\r\n" + HOST + b"\r\n")
    assert status_of(response) in (400, 505)
    assert response.startswith(b"HTTP/1.1 ")


@pytest.mark.parametrize(
    ("request_bytes", "status"),
    [
        (b"GET /v1/kv/k HTTP/1.0\r\n" + HOST, 200),
        (b"GET /v1/kv/k HTTP/1.0\r\n", 200),
        (b"GET http://localhost:7001/v1/kv/k HTTP/1.1\r\nHost: evil.example\r\n" + CLOSE, 200),
        (b"GET HTTP://LOCALHOST/v1/kv/k?consistency=weak HTTP/1.1\r\n" + HOST + CLOSE, 200),
        (b"PUT http://localhost/v1/kv/a%2Fb//c HTTP/1.1\r\nContent-Length: 0\r\n" + HOST + CLOSE, 200),
        (b"GET http://evil.example/v1/kv/k HTTP/1.1\r\n" + HOST + CLOSE, 403),
        (b"GET http://localhost HTTP/1.1\r\n" + HOST + CLOSE, 200),
        (b"OPTIONS * HTTP/1.1\r\n" + HOST + CLOSE, 200),
    ],
)
async def test_http_1_0_absolute_urls_and_options_star_are_understood(
    node: HttpNode, request_bytes: bytes, status: int
) -> None:
    await node.request("PUT", "/v1/kv/k", data=b"v")
    response = await exchange(node.port, request_bytes + b"\r\n")
    assert status_of(response) == status
    assert (b"\r\nAllow: " in response) is request_bytes.startswith(b"OPTIONS")
    assert set(node.records) == ({b"k", b"a/b//c"} if request_bytes.startswith(b"PUT") else {b"k"})


async def test_unsupported_transfer_encoding_returns_501_and_stores_nothing(node: HttpNode) -> None:
    request = b"PUT /v1/kv/k HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: gzip, chunked\r\n\r\n1\r\na\r\n0\r\n\r\n"
    response = await exchange(node.port, request)
    assert status_of(response) == 501
    assert json.loads(response.partition(b"\r\n\r\n")[2])["outcome"] == "not-applied"
    assert node.records == {}


async def test_trailers_are_not_treated_as_headers(node: HttpNode) -> None:
    chunks = b"1\r\na\r\n0\r\nIf-Match: nonsense\r\n\r\n"
    request = b"PUT /v1/kv/k HTTP/1.1\r\n" + HOST + CLOSE + b"Transfer-Encoding: chunked\r\n\r\n" + chunks
    assert status_of(await exchange(node.port, request)) == 200
    assert node.records[b"k"].value == b"a"


@pytest.mark.parametrize(
    ("request_bytes", "status", "limit"),
    [
        (b"GET /v1/kv/" + b"x" * 9000 + b" HTTP/1.1\r\n" + HOST + b"\r\n", 414, 8_190),
        (b"PUT /v1/kv/" + b"x" * 9000 + b" HTTP/1.1\r\n" + HOST + b"\r\n", 414, 8_190),
        (b"GET /livez HTTP/1.1\r\n" + HOST + b"X: " + b"x" * 9000 + b"\r\n\r\n", 431, 8_190),
        (b"GET /livez HTTP/1.1\r\n" + HOST + b"X: y\r\n" * 200 + b"\r\n", 431, 64),
        (b"PUT /v1/kv/k HTTP/1.1\r\n" + HOST + b"X: y\r\n" * 200 + b"\r\n", 431, 64),
    ],
)
async def test_oversized_request_line_or_headers_are_rejected(
    node: HttpNode, request_bytes: bytes, status: int, limit: int
) -> None:
    response = await exchange(node.port, request_bytes)
    raw_headers, _, body = response.partition(b"\r\n\r\n")
    document = json.loads(body)
    assert status_of(response) == document["status"] == status
    assert (document["code"], document["limit"]) == ("too-large", limit)
    assert document["outcome"] == ("none" if request_bytes.startswith(b"GET") else "not-applied")
    assert (b"\r\nKV-Receipt: n=1, acks=0" in raw_headers) is (b" /v1/kv/" in request_bytes)
    assert await is_live(node)


@pytest.mark.parametrize(
    ("request_bytes", "reason"),
    [
        (
            b"PUT /v1/kv/k HTTP/1.1\r\n" + HOST + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\nab",
            "two Content-Length",
        ),
        (b"GET /v1/kv/k HTTP/1.1\r\n\r\n", "Host header is missing"),
        (b"GET /v1/kv/k HTTP/1.1\r\n" + HOST + b"X-Nul: a\0b\r\n\r\n", "invalid header value char"),
        (b"GET /v1/kv/\xf0\x9f HTTP/1.1\r\n" + HOST + b"\r\n", "%C3%A9"),
        (b"GET /v1/kv/a b HTTP/1.1\r\n" + HOST + b"\r\n", "%20"),
        (b"GET http://evil.example:foo/ HTTP/1.1\r\n" + HOST + b"\r\n", "its path can't be parsed"),
        (b"\x16\x03\x01\x02\x00\x01", "HTTPS"),
        (b"noise\r\n\r\n", "does not begin with a method"),
    ],
)
async def test_reason_for_a_parse_error_is_in_the_response_and_the_log(
    node: HttpNode, request_bytes: bytes, reason: str, capsys: pytest.CaptureFixture[str]
) -> None:
    response = await exchange(node.port, request_bytes)
    assert reason in json.loads(response.partition(b"\r\n\r\n")[2])["detail"]
    assert reason in capsys.readouterr().out
    assert b"\nKV-Receipt: " in response or b" /v1/kv/" not in request_bytes


@pytest.mark.parametrize(
    ("line", "status", "allow"),
    [
        (b"FOO /v1/kv/a", 405, b"GET, HEAD, PUT, DELETE, PATCH"),
        (b"get /v1/kv/a?consistency=weak", 405, b"GET, HEAD, PUT, DELETE, PATCH"),
        (b"GETX /v1/kv/a", 405, b"GET, HEAD, PUT, DELETE, PATCH"),
        (b"FOO /v1/batch", 405, b"POST"),
        (b"FOO /livez", 405, b"GET, HEAD"),
        (b"FOO /nowhere", 404, b""),
    ],
)
async def test_unknown_method_returns_405(node: HttpNode, line: bytes, status: int, allow: bytes) -> None:
    response = await exchange(node.port, line + b" HTTP/1.1\r\n" + HOST + b"\r\n")
    document = json.loads(response.partition(b"\r\n\r\n")[2])
    assert status_of(response) == document["status"] == status
    assert document["code"] == ("method-not-allowed" if allow else "not-found")
    assert document["outcome"] == ("none" if line.startswith(b"GET ") else "not-applied")
    assert not allow or b"\r\nAllow: " + allow + b"\r\n" in response
    assert (b"\r\nKV-Receipt: n=1" in response) is (b"/v1/kv" in line or b"/v1/batch" in line)
    assert b"Connection: close" in response


@pytest.mark.parametrize("method", [b"TRACE", b"POST", b"OPTIONS", b"PROPFIND"])
async def test_unsupported_method_returns_405_with_the_allowed_methods(node: HttpNode, method: bytes) -> None:
    response = await exchange(node.port, method + b" /v1/kv/k HTTP/1.1\r\n" + HOST + CLOSE + b"\r\n")
    assert status_of(response) == 405
    assert b"\r\nAllow: GET, HEAD, PUT, DELETE, PATCH\r\n" in response
    assert b'\r\nKV-Receipt: n=1, acks=0, replicas="", coordinator="n1", epoch=1\r\n' in response


async def test_connect_method_is_rejected(node: HttpNode) -> None:
    response = await exchange(node.port, b"CONNECT evil.example:443 HTTP/1.1\r\nHost: evil.example:443\r\n\r\n")
    assert status_of(response) in (400, 405)


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        (b"Expect: 100-continue\r\nContent-Length: 10000000000\r\n", 413),
        (b"Expect: 200-ok\r\nContent-Length: 5\r\n", 417),
        (b"Expect: 100-continue\r\nContent-Length: 5\r\nIf-Match: nonsense\r\n", 400),
    ],
)
async def test_rejected_request_with_expect_gets_no_100_continue(node: HttpNode, headers: bytes, status: int) -> None:
    response = await exchange(node.port, b"PUT /v1/kv/k HTTP/1.1\r\n" + HOST + headers + b"\r\n")
    assert status_of(response) == status
    assert b"100 Continue" not in response
    assert b"Connection: close" in response


async def test_valid_request_with_expect_gets_100_continue(node: HttpNode) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
    writer.write(b"PUT /v1/kv/k HTTP/1.1\r\n" + HOST + b"Expect: 100-continue\r\nContent-Length: 5\r\n\r\n")
    assert await read_headers(reader) == b"HTTP/1.1 100 Continue\r\n\r\n"
    writer.write(b"hello")
    assert status_of(await read_headers(reader)) == 200
    assert node.records[b"k"].value == b"hello"
    writer.close()


async def test_oversized_body_is_rejected_before_it_is_sent(node: HttpNode) -> None:
    response = await exchange(node.port, b"PUT /v1/kv/k HTTP/1.1\r\n" + HOST + b"Content-Length: 99999999\r\n\r\nabc")
    assert status_of(response) == 413


async def test_slow_body_returns_408(start_node: StartNode) -> None:
    node = await start_node(body_timeout_s=0.2)
    started = time.monotonic()
    response = await exchange(node.port, b"PUT /v1/kv/k HTTP/1.1\r\n" + HOST + b"Content-Length: 10\r\n\r\nab")
    assert status_of(response) == 408
    assert json.loads(response.partition(b"\r\n\r\n")[2])["outcome"] == "not-applied"
    assert time.monotonic() - started < 8
    assert node.records == {}
    assert body_bytes(node) == 0


async def test_truncated_body_is_not_stored(node: HttpNode) -> None:
    _, writer = await asyncio.open_connection("127.0.0.1", node.port)
    writer.write(b"PUT /v1/kv/k HTTP/1.1\r\n" + HOST + b"Content-Length: 10\r\n\r\nab")
    await writer.drain()
    writer.close()
    await writer.wait_closed()
    assert await is_live(node)
    await wait_until(lambda: body_bytes(node) == 0)
    assert node.records == {}


async def test_pipelined_requests_get_their_responses_in_order(node: HttpNode) -> None:
    put = b"PUT /v1/kv/k%d HTTP/1.1\r\n" + HOST + b"Content-Length: 1\r\n\r\n%d"
    last = b"GET /v1/kv/k3 HTTP/1.1\r\n" + HOST + CLOSE + b"\r\n"
    response = await exchange(node.port, b"".join(put % (i, i) for i in range(5)) + last)
    assert response.count(b"HTTP/1.1 200 OK") == 6
    assert response.endswith(b"\r\n\r\n3")
    assert [request.key for request in node.operations.requests[:5]] == [b"k%d" % i for i in range(5)]


async def test_body_of_a_rejected_request_is_never_parsed_as_the_next_request(node: HttpNode) -> None:
    smuggled = b"PUT /v1/kv/smuggled HTTP/1.1\r\n" + HOST + b"Content-Length: 1\r\n\r\nx"
    request_bytes = b"PUT /v1/kv/%%zz HTTP/1.1\r\n" + HOST + b"Content-Length: %d\r\n\r\n"
    response = await exchange(node.port, request_bytes % (len(smuggled) + 10) + smuggled)
    assert status_of(response) == 400
    assert response.count(b"\r\nDate: ") == 1
    assert node.records == {}


async def test_silent_connection_is_closed(node: HttpNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "FIRST_REQUEST_S", 0.1)
    assert await exchange(node.port, b"") == b""
    assert await exchange(node.port, b"GET /livez HTTP/1.1\r\nHost: 127") == b""


async def test_idle_connections_are_evicted_to_admit_a_new_one(start_node: StartNode) -> None:
    node = await start_node(connections_max=4)
    idle = [await asyncio.open_connection("127.0.0.1", node.port) for _ in range(20)]
    async with asyncio.timeout(1):
        assert await is_live(node)
    for _, writer in idle:
        writer.close()


async def test_key_or_request_id_cannot_inject_a_response_header(node: HttpNode) -> None:
    await node.request("PUT", "/v1/kv/a%0D%0AX-Evil:%20yes", data=b"v")
    raw = b"GET /v1/kv/a%0D%0AX-Evil:%20yes HTTP/1.1\r\n" + HOST + CLOSE + b"X-Request-Id: a\tb\r\n\r\n"
    request_bytes = (await exchange(node.port, raw)).partition(b"\r\n\r\n")[0]
    assert request_bytes.startswith(b"HTTP/1.1 200 OK")
    assert b"Evil" not in request_bytes
    assert b"a\tb" not in request_bytes
