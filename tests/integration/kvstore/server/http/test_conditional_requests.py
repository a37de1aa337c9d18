"""HTTP as RFC 9110 and 9112 have it, whichever way a request is served.

Each request of the table is sent alone (its answer needs no task), again (its head is known by then), and behind
another one (it has a task of its own): the same state must give the same answer.
"""

from __future__ import annotations

from email.utils import parsedate_to_datetime
from typing import Any

import pytest

from kvstore.server.http.parsing.conditions import parse_date
from kvstore.storage.ballot import ballot_of, version_text
from kvstore.storage.record import Record
from tests.integration.kvstore.server.http.conftest import Node
from tests.integration.kvstore.server.http.honest_backend import WRITTEN_MS
from tests.integration.kvstore.server.http.test_fast_path import Stream, answer_of, ask, connect, store, tasks_made

TAG = f'"{version_text(ballot_of(WRITTEN_MS, 0, 0))}"'
OTHER = '"0000000000000001"'
WRITTEN = "Thu, 09 Oct 2025 08:53:20 GMT"
EARLIER = "Thu, 09 Oct 2025 08:53:19 GMT"
LATER = "Thursday, 09-Oct-25 08:53:21 GMT"

READS = [
    ("k", "", 200),
    ("k?consistency=weak", "", 200),
    ("k?consistency=eventual", "", 200),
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
    ("absent", "If-Match: *", 412),
    ("k", f"If-Modified-Since: {WRITTEN}", 304),
    ("k", f"If-Modified-Since: {LATER}", 304),
    ("k", "If-Modified-Since: Thu Oct  9 08:53:20 2025", 304),
    ("k", f"If-Modified-Since: {EARLIER}", 200),
    ("k", "If-Modified-Since: 2025-10-09T08:53:20Z", 200),
    ("k", f"If-Unmodified-Since: {WRITTEN}", 200),
    ("k", f"If-Unmodified-Since: {EARLIER}", 412),
    ("k", "If-Unmodified-Since: yesterday", 200),
    ("absent", f"If-Unmodified-Since: {EARLIER}", 404),
    # the order of section 13.2.2
    ("k", f"If-Match: {TAG}\r\nIf-Unmodified-Since: {EARLIER}", 200),
    ("k", f"If-None-Match: {OTHER}\r\nIf-Modified-Since: {LATER}", 200),
    ("k", f"If-Match: {OTHER}\r\nIf-None-Match: {TAG}", 412),
    ("k", f"If-Match: {TAG}\r\nIf-None-Match: {TAG}", 304),
    ("k", f"If-Unmodified-Since: {EARLIER}\r\nIf-None-Match: {TAG}", 412),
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
    ("k", f"If-Unmodified-Since: {WRITTEN}", 200),
    ("k", f"If-Unmodified-Since: {EARLIER}", 412),
    ("k", f"If-Unmodified-Since: {EARLIER}\r\nIf-Match: {TAG}", 200),
    ("k", "If-Unmodified-Since: yesterday", 200),
    ("new", f"If-Unmodified-Since: {EARLIER}", 200),
    ("k", f"If-Modified-Since: {LATER}", 200),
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
WAYS = ("parsed", "known", "behind another")


def request_of(method: str, key: str, headers: str, target: str = "/v1/kv/") -> bytes:
    length = "Content-Length: 1\r\n" if method == "PUT" else ""
    lines = f"{headers}\r\n" if headers else ""
    head = f"{method} {target}{key} HTTP/1.1\r\nHost: localhost\r\nX-Request-Id: one\r\n{lines}{length}\r\n"
    return head.encode() + (b"w" if method == "PUT" else b"")


def record_of(ballot: int, value: bytes) -> Record:
    return Record(ballot, ballot, False, value, "text/plain")


async def final_answer(stream: Stream, method: str) -> tuple[int, bytes, bytes]:
    answer = await answer_of(stream, method == "HEAD")
    return await answer_of(stream) if answer[0] == 100 else answer


async def outcome(node: Node, way: str, method: str, key: str, headers: str) -> tuple[Any, dict[bytes, Record]]:
    """The answer, and what is stored then, where k had a value before."""
    node.backend.records.clear()
    node.backend._count = 1
    store(node, b"k", b"1")
    stream = await connect(node)
    request = request_of(method, key, headers)
    with tasks_made() as made:
        if way == "behind another":
            stream[1].write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n" + request)
            assert (await answer_of(stream))[0] == 200
        else:
            stream[1].write(request)
        answer = await final_answer(stream, method)
    is_plain = method != "DELETE" and key != "" and not headers.startswith(("KV-Fence", "Expect"))
    assert way == "parsed" or bool(made) is not (is_plain and way == "known")
    stream[1].close()
    return answer, dict(node.backend.records)


@pytest.mark.parametrize(
    ("method", "rows"), [("GET", READS), ("HEAD", READS), ("PUT", [*WRITES, *PUTS]), ("DELETE", WRITES)]
)
async def test_every_way_gives_the_same_answer(node: Node, method: str, rows: list[tuple[str, str, int]]) -> None:
    for key, headers, status in rows:
        row = f"{method} {key}, {headers}"
        first, *others = [await outcome(node, way, method, key, headers) for way in WAYS]
        assert others == [first] * 2, row
        (told, head, _), records = first
        assert told == status, row
        is_changed = len(records) != 1 or records[b"k"].value != b"1"
        assert is_changed is (status == 200 and method in ("PUT", "DELETE")), row
        if method in ("GET", "HEAD"):
            is_value = status in (200, 304)
            assert (b"\r\nCache-Control: no-cache\r\n" if is_value else b"\r\nCache-Control: no-store\r\n") in head, row
            assert (f"\r\nETag: {TAG}\r\nLast-Modified: {WRITTEN}\r\n".encode() in head) is is_value, row
            assert (b"\r\nContent-Length: " in head) is (status != 304), row
            assert b"\r\nKV-Receipt: " in head, row


@pytest.mark.parametrize("path", ["/v1/kv/k", "/v1/kv/absent", "/v1/kv", "/v1/cluster", "/v1/locks", "/livez",
                                  "/readyz", "/openapi.json", "/v1/votes/v", "/nowhere"])  # fmt: skip
async def test_head_is_get_without_the_body_and_both_may_not_be_reused(node: Node, path: str) -> None:
    store(node, b"k", b"1")
    stream = await connect(node)
    got = await ask(stream, request_of("GET", "", "", path))
    assert await ask(stream, request_of("HEAD", "", "", path)) == (got[0], got[1], b"")
    assert b"\r\nCache-Control: no-" in got[1]


async def test_a_write_on_a_choice_of_versions_does_not_go_over_anothers(node: Node) -> None:
    """Between the two steps of such a write somebody else writes."""
    store(node, b"k", b"1")
    write = node.backend.write

    async def overtaken(request):  # type: ignore[no-untyped-def]
        outcome = await write(request)
        if len(node.backend.seen) == 1:
            node.backend.records[b"k"] = record_of(ballot_of(WRITTEN_MS, 1, 0), b"2")
        return outcome

    node.backend.write = overtaken  # type: ignore[method-assign]
    stream = await connect(node)
    answer = await ask(stream, request_of("PUT", "k", f"If-Unmodified-Since: {LATER}"))
    assert answer[0] == 412
    assert node.backend.records[b"k"].value == b"2"


async def test_a_value_is_not_from_the_future(node: Node) -> None:
    """The clock of the node that wrote it may be ahead."""
    store(node, b"k", b"1")
    node.backend.records[b"k"] = record_of(ballot_of(WRITTEN_MS + 60_000, 0, 0), b"1")
    headers = (await node.ask("GET", "/v1/kv/k")).headers
    assert parsedate_to_datetime(headers["Last-Modified"]) == parsedate_to_datetime(headers["Date"])


@pytest.mark.parametrize(
    ("text", "unix_s"),
    [
        ("Sun, 06 Nov 1994 08:49:37 GMT", 784111777),
        ("Sunday, 06-Nov-94 08:49:37 GMT", 784111777),
        ("Sun Nov  6 08:49:37 1994", 784111777),
        ("Sun, 06 Nov 1994 08:49:37 +0000", None),
        ("Sun, 31 Feb 2025 08:49:37 GMT", None),
        ("784111777", None),
        ("", None),
    ],
)
def test_dates(text: str, unix_s: int | None) -> None:
    assert parse_date(text) == unix_s
