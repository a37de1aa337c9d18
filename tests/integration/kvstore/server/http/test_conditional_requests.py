"""Tests of conditional requests and related headers, as RFC 9110 and RFC 9112 define them.

Each request in the tables is sent in three ways: with headers that aiohttp must parse, again with cached headers on the
fast path, and pipelined after another request. All three must give the same response.
"""

import re
from itertools import count
from typing import Any

import pytest
from msgspec.structs import replace

from kvstore.cluster.model.requests import ALWAYS
from kvstore.storage.ballot import version_text
from tests.integration.kvstore.server.http.in_process_node import STORED_VERSION, WRITTEN_MS, HttpNode
from tests.integration.kvstore.server.http.probes import record_tasks
from tests.integration.kvstore.server.http.raw_http import LIVEZ, RawResponse, Stream, connect, read_response, send
from tests.support.write_requests import WriteRequest

TAG = f'"{version_text(STORED_VERSION)}"'
OTHER = '"0000000000000001"'
WRITTEN = "Thu, 09 Oct 2025 08:53:20 GMT"
EARLIER = "Thu, 09 Oct 2025 08:53:19 GMT"
LATER = "Thursday, 09-Oct-25 08:53:21 GMT"

READS = [
    ("k", "", 200),
    ("k?consistency=weak", "", 200),
    ("k?consistency=eventual", "", 200),
    ("k?&consistency=weak&&timeout=9s&", "", 200),
    ("k?&", "", 200),
    ("k?=1", "", 400),
    ("absent", "", 404),
    ("k?nonsense=1", "", 400),
    ("", "", 400),
    ("k", f"If-None-Match: {TAG}", 304),
    ("k", f"If-None-Match: W/{TAG}", 304),
    ("k", f"If-None-Match: {OTHER}, {TAG}", 304),
    ("k", f"If-None-Match: {OTHER}\r\nIf-None-Match: {TAG}", 304),
    ("k", f"If-None-Match: ,, {TAG} ,", 304),
    ("k", f'If-None-Match: "a, b",{TAG}', 304),
    ("k", f'If-None-Match: "a,{TAG[1:-1]}, b"', 200),
    ("k", "If-None-Match: *", 304),
    ("k", f"If-None-Match: {OTHER}", 200),
    ("k", "If-None-Match:", 200),
    ("k", f"If-None-Match: {TAG} x", 400),
    ("k", f"If-None-Match: {TAG[1:-1]}", 400),
    ("absent", "If-None-Match: *", 404),
    ("k?consistency=weak", "If-None-Match: *", 304),
    ("k", f"If-Match: {OTHER}, {TAG}", 200),
    ("k", "If-Match: *", 200),
    ("k", f"If-Match: W/{TAG}", 412),
    ("k", f"If-Match: {OTHER}", 412),
    ("absent", "If-Match: *", 404),
    ("absent", f"If-Match: {TAG}", 404),
    ("k", f"If-Modified-Since: {WRITTEN}", 200),
    ("k", f"If-Modified-Since: {LATER}", 200),
    ("k", f"If-Unmodified-Since: {LATER}", 400),
    # These rows check the order of evaluation in RFC 9110, section 13.2.2.
    ("k", f"If-Match: {TAG}\r\nIf-Unmodified-Since: {EARLIER}", 200),
    ("k", f"If-None-Match: {OTHER}\r\nIf-Modified-Since: {LATER}", 200),
    ("k", f"If-Match: {OTHER}\r\nIf-None-Match: {TAG}", 412),
    ("k", f"If-Match: {TAG}\r\nIf-None-Match: {TAG}", 304),
    ("k", f"If-Unmodified-Since: {EARLIER}\r\nIf-None-Match: {TAG}", 400),
    ("k", f"If-None-Match: {TAG}\r\nAccept: image/png", 406),
    ("k", f"If-Match: {OTHER}\r\nAccept: image/png", 406),
    ("k", "Range: bytes=0-0\r\nIf-Range: nonsense", 200),
    ("k", "Origin: http://evil.example", 403),
    ("k", "Expect: 200-ok", 417),
]
WRITES = [
    ("k", "", 200),
    ("k?consistency=weak", "", 200),
    ("k", "If-None-Match: *", 412),
    ("new", "If-None-Match: *", 200),
    ("k", f"If-None-Match: {TAG}", 412),
    ("k", f"If-None-Match: W/{TAG}, {OTHER}", 412),
    ("k", f"If-None-Match: {OTHER}", 200),
    ("new", f"If-None-Match: {OTHER}", 200),
    ("k", f"If-Match: {TAG}", 200),
    ("k", f"If-Match: {OTHER}, {TAG}", 200),
    ("k", f"If-Match: {OTHER}\r\nIf-Match: {TAG}", 200),
    ("k", f"If-Match: , {TAG},", 200),
    ("k", f"If-Match: W/{TAG}", 412),
    ("k", f'If-Match: {OTHER}, "of something else"', 412),
    ("k", "If-Match:", 412),
    ("k", f"If-Match: {TAG[1:-1]}", 400),
    ("k", "If-Match: *", 200),
    ("new", "If-Match: *", 412),
    ("new", f"If-Match: {OTHER}, {TAG}", 412),
    ("k", f"If-Match: {TAG}\r\nIf-None-Match: {OTHER}", 200),
    ("k", f"If-Match: {TAG}\r\nIf-None-Match: *", 412),
    ("k", f"If-Unmodified-Since: {LATER}", 400),
    ("k", f"If-Unmodified-Since: {EARLIER}\r\nIf-Match: {TAG}", 200),
    ("k", "If-Unmodified-Since: yesterday", 400),
    ("new", f"If-Unmodified-Since: {LATER}\r\nIf-None-Match: *", 400),
    ("k", f"If-Modified-Since: {EARLIER}", 400),
    ("k?consistency=weak", f"If-Match: {TAG}", 400),
    ("k?consistency=weak", f"If-Unmodified-Since: {WRITTEN}", 400),
    ("k", "Accept: image/png", 406),
    ("k", "KV-Fence: lock=7", 400),
    ("k", "Expect: 200-ok", 417),
    ("k", "Expect: 100-continue", 200),
]
PUTS = [
    ("new?ttl=10s", "", 200),
    ("k", "Content-Range: bytes 0-0/1", 400),
    ("k", "Content-Encoding: gzip", 415),
    ("k", "Content-Encoding: identity\r\nContent-Encoding: gzip", 415),
    ("k", "Content-Encoding: identity", 200),
    ("k?consistency=weak", "If-None-Match: *", 400),
]
WAYS = ("parsed by aiohttp", "cached headers", "pipelined")
KEY_PREFIXES = (f"{number:06}/" for number in count())
"""Gives each request its own keys, so that all requests start from the same state."""
VARYING = re.compile(rf'(?!{TAG[1:-1]})\b[0-9a-f]{{16}}\b|\b[0-9]{{6}}/|(?<="turn":)[0-9]+'.encode())
"""Matches the parts of a response that differ between requests: a new version, the key prefix and a queue ticket."""


def build_request(method: str, key: str, headers: str, target: str = "/v1/kv/") -> bytes:
    length = "Content-Length: 1\r\n" if method == "PUT" else ""
    lines = f"{headers}\r\n" if headers else ""
    raw_headers = f"{method} {target}{key} HTTP/1.1\r\nHost: localhost\r\nX-Request-Id: one\r\n{lines}{length}\r\n"
    return raw_headers.encode() + (b"w" if method == "PUT" else b"")


async def read_final_response(stream: Stream, method: str) -> RawResponse:
    response = await read_response(stream, method == "HEAD")
    return await read_response(stream) if response[0] == 100 else response


async def send_and_inspect(
    node: HttpNode, way: str, method: str, key: str, headers: str
) -> tuple[Any, dict[bytes, Any]]:
    """Store a value under the key k, and send one request. Return the response and the values stored afterwards."""
    prefix = next(KEY_PREFIXES)
    await node.store(f"{prefix}k".encode(), b"1")
    stream = await connect(node)
    request, calls = build_request(method, key and prefix + key, headers), len(node.operations.calls)
    with record_tasks() as tasks:
        if way == "pipelined":
            stream[1].write(LIVEZ + request)
            assert (await read_response(stream)).status == 200
        else:
            stream[1].write(request)
        status, raw_headers, body = await read_final_response(stream, method)
    has_fast_path = (
        method != "DELETE" and key != "" and not headers.startswith(("KV-Fence", "Expect")) and "-Since" not in headers
    )
    reads_first = method == "PUT" and any(call[0] == "begin_read" for call in node.operations.calls[calls:])
    has_fast_path &= not reads_first
    assert way == "parsed by aiohttp" or bool(tasks) is not (has_fast_path and way == "cached headers")
    stream[1].close()
    stored = {
        name[len(prefix) :]: (record.value, record.content_type, bool(record.expires_at_ms))
        for name, record in node.records.items()
        if name.startswith(prefix.encode())
    }
    return (status, VARYING.sub(b"*", raw_headers), VARYING.sub(b"*", body)), stored


@pytest.mark.parametrize(
    ("method", "rows"), [("GET", READS), ("HEAD", READS), ("PUT", [*WRITES, *PUTS]), ("DELETE", WRITES)]
)
async def test_response_is_the_same_on_every_path_through_the_server(
    node: HttpNode, method: str, rows: list[tuple[str, str, int]]
) -> None:
    node.freeze_http_clock(WRITTEN_MS + 12_345)
    for key, headers, status in rows:
        row = f"{method} {key}, {headers}"
        first, *others = [await send_and_inspect(node, way, method, key, headers) for way in WAYS]
        assert others == [first] * 2, row
        (actual_status, raw_headers, _), records = first
        assert actual_status == status, row
        is_changed = len(records) != 1 or records[b"k"][0] != b"1"
        assert is_changed is (status == 200 and method in ("PUT", "DELETE")), row
        if method in ("GET", "HEAD"):
            is_value = status in (200, 304)
            assert (
                b"\r\nCache-Control: no-cache\r\n" if is_value else b"\r\nCache-Control: no-store\r\n"
            ) in raw_headers, row
            assert (f"\r\nETag: {TAG}\r\n".encode() in raw_headers) is is_value, row
            assert b"Last-Modified" not in raw_headers, row
            assert (b"\r\nContent-Length: " in raw_headers) is (status != 304), row
            assert b"\r\nKV-Receipt: " in raw_headers, row


@pytest.mark.parametrize("path", ["/v1/kv/k", "/v1/kv/absent", "/v1/kv", "/v1/cluster", "/v1/locks", "/livez",
                                  "/readyz", "/openapi.json", "/v1/votes/v", "/nowhere"])  # fmt: skip
async def test_head_has_the_same_headers_as_get_and_neither_is_cacheable(node: HttpNode, path: str) -> None:
    await node.store(b"k", b"1")
    node.freeze_http_clock(WRITTEN_MS + 12_345)
    stream = await connect(node)
    get_response = await send(stream, build_request("GET", "", "", path))
    assert await send(stream, build_request("HEAD", "", "", path)) == (get_response[0], get_response[1], b"")
    assert b"\r\nCache-Control: no-" in get_response[1]


async def test_two_step_conditional_write_does_not_overwrite_a_concurrent_write(
    node: HttpNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A list of ETags takes two steps: find the current version, then write only if that version is unchanged."""
    await node.store(b"k", b"1")
    real = node.operations.real

    async def write_after_another(request: WriteRequest) -> object:
        await real.write(replace(request, value=b"2", condition=ALWAYS))
        return await real.write(request)

    monkeypatch.setattr(node.operations, "write", write_after_another)
    response = await send(await connect(node), build_request("PUT", "k", f"If-Match: {OTHER}, {TAG}"))
    assert response.status == 412
    assert node.records[b"k"].value == b"2"


@pytest.mark.parametrize("name", ["If-Modified-Since", "If-Unmodified-Since"])
@pytest.mark.parametrize("route", ["POST /v1/incr/k", "DELETE /v1/kv?prefix=k", "POST /v1/txn", "POST /v1/locks/k"])
async def test_every_kind_of_write_refuses_a_date(node: HttpNode, route: str, name: str) -> None:
    await node.store(b"k", b"1")
    response = await node.request(*route.split(), headers={name: WRITTEN}, json={})
    assert (response.status, name in response.json["detail"]) == (400, True), response.json
    assert node.records[b"k"].value == b"1"
