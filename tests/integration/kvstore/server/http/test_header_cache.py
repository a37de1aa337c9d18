"""Heads that were here before: what their bytes mean is remembered, and nothing else is taken for them."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from kvstore.server.http.connections import header_cache
from tests.integration.kvstore.server.http.conftest import Node
from tests.integration.kvstore.server.http.test_fast_path import (
    GET,
    VERSION,
    answer_of,
    ask,
    connect,
    put,
    store,
    tasks_made,
)

BOTH_LOOPS = True
PUT = put(b"k", b"value")


async def makes_task(node: Node, request: bytes) -> bool:
    """Whether the request, alone on a connection whose last one is answered, is aiohttp's."""
    stream = await connect(node)
    with tasks_made() as made:
        await ask(stream, request)
    stream[1].close()
    return "RequestHandler._handle_request" in made


async def test_the_same_head_again_is_known_whatever_the_key_and_the_body(node: Node) -> None:
    assert await makes_task(node, put(b"k", b"value", b"Content-Type: text/plain\r\n"))
    assert not await makes_task(node, put(b"other%20key", b"longer", b"Content-Type: text/plain\r\n"))
    assert node.backend.records[b"other key"].value == b"longer"
    assert node.backend.records[b"other key"].content_type == "text/plain"


async def test_values_that_are_others_each_time_are_read_anew(node: Node) -> None:
    """The version in If-Match, and the request's id: whoever changes a value step by step sends new ones each time."""
    stream = await connect(node)
    headers = b'If-Match: "%s"\r\nX-Request-Id: id-%d\r\n'
    etag = b"0000000000000001"
    assert (await ask(stream, put(b"k", b"0", headers % (etag, 0))))[0] == 412
    status, head, _ = await ask(stream, put(b"k", b"0"))
    for number in range(1, 12):
        assert status == 200
        etag = head.partition(b'ETag: "')[2].partition(b'"')[0]
        with tasks_made() as made:
            status, head, _ = await ask(stream, put(b"k", b"%d" % number, headers % (etag, number)))
        assert "RequestHandler._handle_request" not in made
        assert b"X-Request-Id: id-%d\r\n" % number in head
        assert node.backend.records[b"k"].value == b"%d" % number
        assert (await ask(stream, put(b"k", b"lost", headers % (b"0000000000000001", number))))[0] == 412


@pytest.mark.parametrize(
    "request_",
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
async def test_all_else_is_the_parsers(node: Node, request_: bytes) -> None:
    assert not await makes_task(node, PUT)
    assert await makes_task(node, request_)


@pytest.mark.parametrize(
    "request_",
    [
        GET.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n"),
        b"GET /v1/kv/k HTTP/1.0\r\nHost: localhost\r\n\r\n",
        b"PUT /v1/kv/k" + VERSION + b"Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        b"GET /v1/kv/k" + VERSION + b"Connection: upgrade\r\nUpgrade: websocket\r\n\r\n",
        b"GET /v1/kv/k" + VERSION + b"X-Long: " + b"x" * header_cache.HEADER_BYTES_MAX + b"\r\n\r\n",
    ],
)
async def test_what_says_more_than_its_headers_is_not_remembered(node: Node, request_: bytes) -> None:
    assert [await makes_task(node, request_) for _ in range(2)] == [True, True]


async def test_no_more_is_remembered_than_there_is_room_for(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    requests = [put(b"k", b"value", b"X-Number: %d\r\n" % number) for number in range(8)]
    await connect(node)
    monkeypatch.setattr(header_cache, "ENTRIES_MAX", 4)
    assert [await makes_task(node, request) for request in requests] == [True] * 8
    assert not await makes_task(node, requests[-1])
    assert await makes_task(node, requests[0])


async def send_in_pieces(node: Node, stream: tuple[asyncio.StreamReader, asyncio.StreamWriter], *pieces: bytes) -> None:
    """Each comes by itself: another connection is answered in between."""
    other = await connect(node)
    for piece in pieces:
        stream[1].write(piece)
        assert (await ask(other, b"GET /livez" + VERSION + b"\r\n"))[0] == 200


async def test_no_part_of_a_request_is_taken_for_another(node: Node) -> None:
    """Though it looks like one that is known."""
    stream = await connect(node)
    inner = put(b"inner", b"1")
    outer = put(b"outer", inner)
    await send_in_pieces(node, stream, outer[: -len(inner)], inner)
    assert (await answer_of(stream))[0] == 200
    await send_in_pieces(node, stream, b"GET /v1/kv/outer" + VERSION + b"X-Inner: ", inner)
    assert (await answer_of(stream))[0] == 400, "it has two Hosts"
    assert {key: record.value for key, record in node.backend.records.items()} == {b"outer": inner}


@pytest.mark.parametrize(
    ("pieces", "count"),
    [
        ([b"PUT /v1/kv/k" + VERSION + b"Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n"], 1),
        ([b"GET /v1/kv/k" + VERSION + b"Connection: upgrade\r\nUpgrade: h2c\r\n\r\n"], 1),
        ([PUT + GET + PUT], 3),
        ([PUT + GET[:-20], GET[-20:]], 2),
        ([GET[:20], GET[20:]], 1),
        ([PUT[:-4], PUT[-4:-2], PUT[-2:]], 1),
    ],
)
async def test_behind_whatever_is_answered_a_plain_one_makes_no_task(
    node: Node, pieces: list[bytes], count: int
) -> None:
    store(node, b"k", b"abc")
    stream = await connect(node)
    await send_in_pieces(node, stream, *pieces)
    assert [(await answer_of(stream))[0] for _ in range(count)] == [200] * count
    with tasks_made() as made:
        assert (await ask(stream, GET))[0] == 200
    assert made == []


async def test_what_is_remembered_of_headers_is_remembered_by_query(node: Node) -> None:
    store(node, b"k", b"1")
    stream = await connect(node)
    for _ in range(3):
        assert (await ask(stream, put(b"k", b"v", b"If-None-Match: *\r\n")))[0] == 412
        assert (await ask(stream, put(b"k?consistency=weak", b"v", b"If-None-Match: *\r\n")))[0] == 400
        assert (await ask(stream, put(b"k?unheard=of", b"v", b"If-None-Match: *\r\n")))[0] == 400
        assert (await ask(stream, put(b"new?ttl=10s", b"v")))[0] == 200
        assert node.backend.records[b"new"].expires_at_ms > 0
        assert (await ask(stream, put(b"new", b"v")))[0] == 200
        assert node.backend.records[b"new"].expires_at_ms == 0


@pytest.mark.parametrize("seed", range(12))
async def test_however_the_bytes_are_cut_each_request_has_its_answer(node: Node, seed: int) -> None:
    """Pipelined, in pieces, whole: what is told is what was asked, in order."""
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
            if random.random() < 0.3:
                chunk = b"%x\r\n%s\r\n0\r\n\r\n" % (len(value), value)
                chunked = b"PUT /v1/kv/k%d" % number + VERSION + b"Transfer-Encoding: chunked\r\n\r\n" + chunk
                burst.append((chunked, 200, None))
            if random.random() < 0.5:
                burst.append((b"GET /v1/kv/k%d" % number + VERSION + b"\r\n", 200, value))
            if random.random() < 0.2:
                burst.append((b"GET /v1/kv/%zz" + VERSION + b"\r\n", 400, None))
        data = b"".join(request for request, _, _ in burst)
        cuts = sorted(random.randrange(len(data)) for _ in range(random.choice([0, 0, 1, 3])))
        for start, end in zip([0, *cuts], [*cuts, len(data)], strict=True):
            stream[1].write(data[start:end])
            await stream[1].drain()
            if random.random() < 0.5:
                await asyncio.sleep(0)
        for _, status, value in burst:
            told, _, body = await answer_of(stream)
            assert told == status
            assert value is None or body == value
