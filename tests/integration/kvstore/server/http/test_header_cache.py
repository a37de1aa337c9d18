"""Tests of the header cache, which lets the fast path skip parsing for headers that the server has seen before."""

import asyncio
from random import Random

import pytest

from kvstore.server.http.connections import header_cache
from tests.integration.kvstore.server.http.in_process_node import HttpNode
from tests.integration.kvstore.server.http.probes import record_tasks
from tests.integration.kvstore.server.http.raw_http import (
    GET,
    LIVEZ,
    VERSION_AND_HOST,
    connect,
    put,
    read_response,
    send,
)
from tests.support.tiers import quick_first

BOTH_LOOPS = True
PUT = put(b"k", b"value")


async def is_handled_by_aiohttp(node: HttpNode, request: bytes) -> bool:
    """Send a request on an idle connection, and return True if aiohttp handled it instead of the fast path."""
    stream = await connect(node)
    with record_tasks() as tasks:
        await send(stream, request)
    stream[1].close()
    return "RequestHandler._handle_request" in tasks


async def test_cached_headers_apply_to_any_key_and_body(node: HttpNode) -> None:
    assert await is_handled_by_aiohttp(node, put(b"k", b"value", b"Content-Type: text/plain\r\n"))
    assert not await is_handled_by_aiohttp(node, put(b"other%20key", b"longer", b"Content-Type: text/plain\r\n"))
    assert node.records[b"other key"].value == b"longer"
    assert node.records[b"other key"].content_type == "text/plain"


async def test_if_match_and_request_id_are_read_from_each_request(node: HttpNode) -> None:
    """A client in a compare-and-set loop sends new values for both headers every time."""
    stream = await connect(node)
    headers = b'If-Match: "%s"\r\nX-Request-Id: id-%d\r\n'
    etag = b"0000000000000001"
    assert (await send(stream, put(b"k", b"0", headers % (etag, 0)))).status == 412
    status, raw_headers, _ = await send(stream, put(b"k", b"0"))
    for number in range(1, 12):
        assert status == 200
        etag = raw_headers.partition(b'ETag: "')[2].partition(b'"')[0]
        with record_tasks() as tasks:
            status, raw_headers, _ = await send(stream, put(b"k", b"%d" % number, headers % (etag, number)))
        assert "RequestHandler._handle_request" not in tasks
        assert b"X-Request-Id: id-%d\r\n" % number in raw_headers
        assert node.records[b"k"].value == b"%d" % number
        assert (await send(stream, put(b"k", b"lost", headers % (b"0000000000000001", number)))).status == 412


async def test_requests_that_share_a_parse_cache_keep_their_own_conditions(node: HttpNode) -> None:
    stream = await connect(node)
    write = b'If-Match: "%s"\r\nKV-Turn: %s\r\n'
    read = b"GET /v1/kv/k" + VERSION_AND_HOST + b'If-None-Match: "%s"\r\n\r\n'
    await node.store(b"k", b"0")
    for _ in range(3):
        etag = b"%016x" % node.records[b"k"].version
        assert (await send(stream, read % etag)).status == 304
        assert (await send(stream, put(b"k", b"v", write % (etag, b"x")))).status == 400
        assert (await send(stream, put(b"k", b"v", write % (etag, b"0")))).status == 200
        assert (await send(stream, put(b"k", b"v", write % (etag, b"0")))).status == 412
        assert (await send(stream, read % etag)).status == 200


@pytest.mark.parametrize(
    "request_bytes",
    [
        PUT + b"G",
        PUT * 2,
        put(b"k", b"value", b"X-More: 1\r\n"),
        PUT.replace(b"localhost", b"elsewhere"),
        put(b"k#k", b"value"),
        put(b"k k", b"value"),
        put(b"k\xff", b"value"),
        put(b"", b"value"),
        put(b"x" * 9_000, b"value"),
        PUT.replace(b"HTTP/1.1", b"HTTP/1.0"),
        PUT.replace(b"PUT", b"POST"),
        PUT.replace(b"PUT", b"put"),
        PUT.replace(b"/v1/kv/", b"/v1/votes/"),
        PUT.replace(b"Length: 5", b"Length: +5"),
        PUT.replace(b"Length: 5\r\n\r\nvalue", b"Length: \r\n\r\n"),
        GET.replace(b"\r\n\r\n", b"\r\nContent-Length: \r\n\r\n"),
        PUT.replace(b"Length: 5\r\n\r\nvalue", b"Length: \0\r\n\r\n"),
        b"\r\n" + PUT,
        b"\r\n\r\n" + PUT,
    ],
)
async def test_request_that_differs_from_a_cached_one_goes_to_aiohttp(node: HttpNode, request_bytes: bytes) -> None:
    assert not await is_handled_by_aiohttp(node, PUT)
    assert await is_handled_by_aiohttp(node, request_bytes)


@pytest.mark.parametrize(
    "request_bytes",
    [
        GET.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n"),
        b"GET /v1/kv/k HTTP/1.0\r\nHost: localhost\r\n\r\n",
        b"PUT /v1/kv/k" + VERSION_AND_HOST + b"Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        b"GET /v1/kv/k" + VERSION_AND_HOST + b"Connection: upgrade\r\nUpgrade: websocket\r\n\r\n",
        b"GET /v1/kv/k" + VERSION_AND_HOST + b"X-Long: " + b"x" * header_cache.HEADER_BYTES_MAX + b"\r\n\r\n",
    ],
)
async def test_headers_that_are_too_long_or_affect_the_connection_are_not_cached(
    node: HttpNode, request_bytes: bytes
) -> None:
    assert [await is_handled_by_aiohttp(node, request_bytes) for _ in range(2)] == [True, True]


async def test_cache_size_is_limited(node: HttpNode, monkeypatch: pytest.MonkeyPatch) -> None:
    requests = [put(b"k", b"value", b"X-Number: %d\r\n" % number) for number in range(8)]
    await connect(node)
    monkeypatch.setattr(header_cache, "ENTRIES_MAX", 4)
    assert [await is_handled_by_aiohttp(node, request) for request in requests] == [True] * 8
    assert not await is_handled_by_aiohttp(node, requests[-1])
    assert await is_handled_by_aiohttp(node, requests[0])


async def send_in_pieces(
    node: HttpNode, stream: tuple[asyncio.StreamReader, asyncio.StreamWriter], *pieces: bytes
) -> None:
    """Send each piece so that the server reads it separately, by making another request between the pieces."""
    other = await connect(node)
    for piece in pieces:
        stream[1].write(piece)
        assert (await send(other, LIVEZ)).status == 200


async def test_request_embedded_in_another_request_is_not_executed(node: HttpNode) -> None:
    """The embedded request looks exactly like one whose headers are cached."""
    stream = await connect(node)
    inner = put(b"inner", b"1")
    outer = put(b"outer", inner)
    await send_in_pieces(node, stream, outer[: -len(inner)], inner)
    assert (await read_response(stream)).status == 200
    await send_in_pieces(node, stream, b"GET /v1/kv/outer" + VERSION_AND_HOST + b"X-Inner: ", inner)
    assert (await read_response(stream)).status == 400, "the request has two Host headers"
    assert {key: record.value for key, record in node.records.items()} == {b"outer": inner}


@pytest.mark.parametrize(
    ("pieces", "count"),
    [
        ([PUT.replace(b"\r\n\r\n", b"\r\nConnection: upgrade\r\nUpgrade: h2c\r\n\r\n")], 1),
        ([b"GET /v1/kv/k" + VERSION_AND_HOST + b"Connection: upgrade\r\nUpgrade: h2c\r\n\r\n"], 1),
        ([PUT + GET + PUT], 3),
        ([PUT + GET[:-20], GET[-20:]], 2),
        ([GET[:20], GET[20:]], 1),
        ([PUT[:-4], PUT[-4:-2], PUT[-2:]], 1),
    ],
)
async def test_fast_path_resumes_after_requests_that_aiohttp_handled(
    node: HttpNode, pieces: list[bytes], count: int
) -> None:
    await node.store(b"k", b"abc")
    stream = await connect(node)
    await send_in_pieces(node, stream, *pieces)
    assert [(await read_response(stream)).status for _ in range(count)] == [200] * count
    with record_tasks() as tasks:
        assert (await send(stream, GET)).status == 200
    assert tasks == []


async def test_parsed_headers_are_checked_against_each_query_string(node: HttpNode) -> None:
    await node.store(b"k", b"1")
    stream = await connect(node)
    for _ in range(3):
        assert (await send(stream, put(b"k", b"v", b"If-None-Match: *\r\n"))).status == 412
        assert (await send(stream, put(b"k?consistency=weak", b"v", b"If-None-Match: *\r\n"))).status == 400
        assert (await send(stream, put(b"k?unheard=of", b"v", b"If-None-Match: *\r\n"))).status == 400
        assert (await send(stream, put(b"new?ttl=10s", b"v"))).status == 200
        assert node.records[b"new"].expires_at_ms > 0
        assert (await send(stream, put(b"new", b"v"))).status == 200
        assert node.records[b"new"].expires_at_ms == 0


@pytest.mark.parametrize("seed", quick_first(1, range(12)))
async def test_responses_match_requests_however_the_bytes_are_split(node: HttpNode, seed: int) -> None:
    random = Random(seed)
    stream = await connect(node)
    number = 0
    for _ in range(40):
        burst: list[tuple[bytes, int, bytes | None]] = []
        for _ in range(random.choice([1, 1, 1, 1, 2, 4])):
            number += 1
            value = b"%d" % number * random.choice([1, 1, 1, 900, 30_000])
            more = random.choice([b"", b"", b"X-More: yes\r\n"])
            burst.append((put(b"k%d" % number, value, more), 200, None))
            if random.random() < 0.5:
                burst.append((b"GET /v1/kv/k%d" % number + VERSION_AND_HOST + b"\r\n", 200, value))
            if random.random() < 0.2:
                burst.append((b"GET /v1/kv/%zz" + VERSION_AND_HOST + b"\r\n", 400, None))
        data = b"".join(request for request, _, _ in burst)
        cuts = sorted(random.randrange(len(data)) for _ in range(random.choice([0, 0, 1, 3])))
        for start, end in zip([0, *cuts], [*cuts, len(data)], strict=True):
            stream[1].write(data[start:end])
            await stream[1].drain()
            if random.random() < 0.5:
                await asyncio.sleep(0)
        for _, status, value in burst:
            actual_status, _, body = await read_response(stream)
            assert actual_status == status
            assert value is None or body == value
