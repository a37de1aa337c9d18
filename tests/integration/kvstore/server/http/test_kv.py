"""GET, HEAD, PUT and DELETE of one key, over a real socket."""

from __future__ import annotations

from typing import Any
from urllib.parse import quote

import pytest

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import (
    Conflict,
    NodeOverloaded,
    NoDiskSpace,
    ReadOk,
    ReplicasUnavailable,
    TimedOut,
    Unknown,
    WriteOk,
)
from kvstore.server.http.admission import overload
from kvstore.storage.record import Record
from tests.integration.kvstore.server.http.conftest import Node, Start
from tests.integration.kvstore.server.http.honest_backend import WRITTEN_MS

RECEIPT = 'consistency=strong, n=3, needed=2, acks=2, replicas="n1 n3", coordinator="n1", epoch=4'


async def test_a_value_is_read_back_as_it_was_written(node: Node) -> None:
    body = bytes(range(256))
    written = await node.ask("PUT", "/v1/kv/a/b", data=body, headers={"Content-Type": "image/png"})
    read = await node.ask("GET", "/v1/kv/a/b")
    version = written.json["version"]
    assert written.status == 200
    assert written.json == {"key": "a/b", "version": version, "consistency": "strong", "acks": 2, "replicas": 3}
    assert written.headers["ETag"] == read.headers["ETag"] == f'"{version}"'
    assert written.headers["KV-Receipt"] == read.headers["KV-Receipt"] == RECEIPT
    assert (read.status, read.body, read.headers["Content-Type"]) == (200, body, "image/png")
    assert read.headers["X-Content-Type-Options"] == "nosniff"
    assert read.headers["Last-Modified"] == "Thu, 09 Oct 2025 08:53:20 GMT"


async def test_what_is_not_there_is_404_and_deleting_it_succeeds(node: Node) -> None:
    missing = await node.ask("GET", "/v1/kv/k")
    assert (missing.status, missing.json["code"], missing.json["outcome"]) == (404, "not-found", "none")
    assert missing.headers["KV-Receipt"] == RECEIPT
    await node.ask("PUT", "/v1/kv/k", data=b"1")
    for _ in range(2):
        deleted = await node.ask("DELETE", "/v1/kv/k")
        assert (deleted.status, deleted.json["key"]) == (200, "k")
        assert deleted.headers["KV-Receipt"] == RECEIPT
    assert (await node.ask("GET", "/v1/kv/k")).status == 404


@pytest.mark.parametrize(
    ("path", "key"),
    [
        ("a/../b", "a/../b"),
        ("../../etc/passwd", "../../etc/passwd"),
        ("a//b/", "a//b/"),
        ("a%2Fb", "a/b"),
        ("a+b", "a+b"),
        ("a%2Bb", "a+b"),
        ("%F0%9F%98%80", "\N{GRINNING FACE}"),
        ("%25ff", "%ff"),
        ("%2E%2E%2Fadmin", "../admin"),
        ("/", "/"),
        ("a%0A%0Db", "a\n\rb"),
        ("%3Fnot=query", "?not=query"),
        ("a%23b", "a#b"),
        (quote("e\u0301"), "e\u0301"),
        ("a;b=c&d", "a;b=c&d"),
        ("x" * 1024, "x" * 1024),
        (quote("\u20ac" * 341), "\u20ac" * 341),
    ],
)
async def test_keys_round_trip_unchanged(node: Node, path: str, key: str) -> None:
    written = await node.ask("PUT", f"/v1/kv/{path}", data=b"v")
    assert (written.status, written.json["key"]) == (200, key)
    assert set(node.backend.records) == {key.encode()}
    assert (await node.ask("GET", f"/v1/kv/{quote(key, safe='')}")).body == b"v"


@pytest.mark.parametrize(
    "path", ["", "%ff", "%zz", "%", "%4", "%00", "a%00b", "%ED%A0%80", "%C3", "x" * 1025, "%25" * 1025, "%+1", "%%41"]
)
@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE"])
async def test_what_is_no_key_is_refused(node: Node, path: str, method: str) -> None:
    answer = await node.ask(method, f"/v1/kv/{path}")
    assert (answer.status, answer.json["code"]) == (400, "bad-key")
    assert answer.json["outcome"] == ("none" if method == "GET" else "not-applied")
    assert node.backend.seen == []


@pytest.mark.parametrize("level", list(Level))
async def test_choices_reach_the_backend(node: Node, level: Level) -> None:
    await node.ask("PUT", f"/v1/kv/k?consistency={level}&w=all&timeout=250ms", data=b"v")
    await node.ask("GET", f"/v1/kv/k?r=2&timeout=1m&consistency={level}")
    write, read = node.backend.seen
    assert (write.level, write.needed, write.timeout_s) == (level, 3, 0.25)
    assert (read.level, read.needed, read.timeout_s) == (level, 2, 60.0)


async def test_the_default_level_is_the_nodes(start: Start) -> None:
    weak = await start(consistency=Level.WEAK)
    answer = await weak.ask("PUT", "/v1/kv/k", data=b"v")
    assert answer.json["consistency"] == "weak"


async def test_weak_reads_tell_their_age(node: Node) -> None:
    await node.ask("PUT", "/v1/kv/k", data=b"v")
    weak = await node.ask("GET", "/v1/kv/k?consistency=weak")
    strong = await node.ask("GET", "/v1/kv/k")
    missing = await node.ask("GET", "/v1/kv/absent?consistency=eventual")
    assert weak.headers["KV-Receipt"].endswith("epoch=4, age=12.345")
    assert "age=" not in strong.headers["KV-Receipt"]
    assert "age=" not in missing.headers["KV-Receipt"]


async def test_conditional_writes(node: Node) -> None:
    create = {"If-None-Match": "*"}
    etag = (await node.ask("PUT", "/v1/kv/k", data=b"1", headers=create)).headers["ETag"]
    version = etag.strip('"')
    twice = await node.ask("PUT", "/v1/kv/k", data=b"2", headers=create)
    assert (twice.status, twice.json["code"], twice.json["version"]) == (412, "exists", version)
    assert twice.json["outcome"] == "not-applied"
    changed = await node.ask("PUT", "/v1/kv/k", data=b"3", headers={"If-Match": etag})
    assert changed.status == 200
    stale = await node.ask("DELETE", "/v1/kv/k", headers={"If-Match": etag})
    assert (stale.status, stale.json["code"], stale.json["version"]) == (
        412, "version-mismatch", changed.json["version"],
    )  # fmt: skip
    absent = await node.ask("PUT", "/v1/kv/absent", data=b"1", headers={"If-Match": "*"})
    assert (absent.status, absent.json["code"], absent.json["version"]) == (412, "version-mismatch", None)
    assert (await node.ask("DELETE", "/v1/kv/k", headers={"If-Match": "*"})).status == 200


@pytest.mark.parametrize(
    ("method", "query", "headers", "code"),
    [
        ("PUT", "", {"If-Match": "0000000000000001"}, "bad-parameter"),
        ("PUT", "", {"Content-Range": "bytes 0-1/2"}, "bad-parameter"),
        ("PUT", "?consistency=weak", {"If-Match": "*"}, "needs-strong"),
        ("PUT", "?consistency=eventual", {"If-None-Match": "*"}, "needs-strong"),
        ("DELETE", "?consistency=weak", {"If-Match": '"0000000000000001"'}, "needs-strong"),
        ("PUT", "", {"KV-Fence": "lock=0"}, "bad-fence"),
        ("GET", "", {"KV-Fence": "lock=0"}, "bad-fence"),
        ("GET", "?consistency=weak", {"KV-Fence": "lock=1"}, "needs-strong"),
        ("GET", "", {"If-None-Match": "0000000000000001"}, "bad-parameter"),
        ("PUT", "", {"Content-Type": "t" * 257}, "bad-parameter"),
        ("PUT", "", {"Content-Type": "text/\u00e9"}, "bad-parameter"),
        ("PUT", "", {"Expect": "the-impossible"}, "expectation-failed"),
        ("PUT", "", {"Content-Encoding": "gzip"}, "unsupported-media-type"),
        ("PUT", "", {"Accept": "text/plain"}, "not-acceptable"),
        ("PUT", "?ttl=30", {}, "bad-parameter"),
        ("PUT", "?ttl=99ms", {}, "bad-parameter"),
        ("GET", "?ttl=30s", {}, "bad-parameter"),
        ("DELETE", "?ttl=30s", {}, "bad-parameter"),
        ("PUT", "?w=1", {}, "quorum-too-small"),
        ("PUT", "?w=4", {}, "quorum-too-large"),
        ("GET", "?r=one", {}, "quorum-too-small"),
        ("GET", "?r=4&consistency=weak", {}, "quorum-too-large"),
        ("GET", "?r=0&consistency=weak", {}, "quorum-too-small"),
        ("GET", "?w=2", {}, "bad-parameter"),
        ("PUT", "?r=2", {}, "bad-parameter"),
        ("GET", "?consistency=linear", {}, "bad-parameter"),
        ("GET", "?consistancy=weak", {}, "bad-parameter"),
    ],
)
async def test_what_can_not_be_honoured_is_refused(
    node: Node, method: str, query: str, headers: dict[str, str], code: str
) -> None:
    data = b"v" if method == "PUT" else None
    answer = await node.ask(method, f"/v1/kv/k{query}", data=data, headers=headers)
    assert answer.json["code"] == code
    assert answer.json["status"] == answer.status
    assert answer.json["type"] == f"urn:kvstore:{code}"
    assert answer.json["outcome"] == ("none" if method == "GET" else "not-applied")
    assert answer.json["request_id"] == answer.headers["X-Request-Id"]
    assert answer.headers["Content-Type"] == "application/problem+json"
    assert 'n=3, acks=0, replicas="", coordinator="n1", epoch=4' in answer.headers["KV-Receipt"]
    assert node.backend.seen == []


VERSION = "016a40d100000000"
UNKNOWN_VERSION = 0x016A40D100000000


@pytest.mark.parametrize(
    ("outcome", "status", "expected"),
    [
        (ReplicasUnavailable(2, 1, ("n1",)), 503,
         {"code": "quorum-unavailable", "outcome": "not-applied", "needed": 2, "got": 1}),
        (Unknown(2, 1, ("n1",), UNKNOWN_VERSION), 504,
         {"code": "outcome-unknown", "outcome": "unknown", "needed": 2, "got": 1, "version": VERSION}),
        (Unknown(2, 0, (), None), 504, {"code": "outcome-unknown", "outcome": "unknown", "version": None}),
        (NodeOverloaded(1.5), 503, {"code": "overloaded", "outcome": "not-applied"}),
        (NoDiskSpace("the disk is full"), 507,
         {"code": "disk-full", "outcome": "not-applied",
          "detail": "Disk full: the disk is full. Nothing was written. Other nodes may have free disk space."}),
        (ReplicasUnavailable(2, 0, (), "this node's wall clock is off"), 503,
         {"code": "quorum-unavailable", "outcome": "not-applied", "needed": 2, "got": 0,
          "detail": "Quorum unavailable: this node cannot serve the request now (this node's wall clock is off). "
          "Nothing was written. Try another node."}),
        (Conflict(None, 2, ("n1", "n3")), 412, {"code": "version-mismatch", "outcome": "not-applied", "version": None}),
        (RuntimeError("boom"), 500, {"code": "internal", "outcome": "unknown"}),
    ],
)  # fmt: skip
async def test_write_outcomes(node: Node, outcome: Any, status: int, expected: dict[str, Any]) -> None:
    node.backend.next_outcome = outcome
    answer = await node.ask("PUT", "/v1/kv/k", data=b"v")
    assert answer.status == status
    assert expected.items() <= answer.json.items()
    assert b"boom" not in answer.body
    assert b"Traceback" not in answer.body
    assert ("Retry-After" in answer.headers) == isinstance(outcome, NodeOverloaded)
    assert 'coordinator="n1", epoch=4' in answer.headers["KV-Receipt"]


@pytest.mark.parametrize(
    ("outcome", "status", "expected"),
    [
        (
            ReplicasUnavailable(2, 1, ("n1",)),
            503,
            {"code": "quorum-unavailable", "outcome": "none", "needed": 2, "got": 1},
        ),
        (TimedOut(2, 1, ("n1",)), 504, {"code": "timeout", "outcome": "none", "needed": 2, "got": 1}),
        (NodeOverloaded(0.2), 503, {"code": "overloaded", "outcome": "none"}),
        (RuntimeError("boom"), 500, {"code": "internal", "outcome": "none"}),
    ],
)
async def test_read_outcomes(node: Node, outcome: Any, status: int, expected: dict[str, Any]) -> None:
    node.backend.next_outcome = outcome
    answer = await node.ask("GET", "/v1/kv/k")
    assert answer.status == status
    assert expected.items() <= answer.json.items()
    if not isinstance(outcome, NodeOverloaded | Exception):
        assert 'acks=1, replicas="n1"' in answer.headers["KV-Receipt"]


@pytest.mark.parametrize(
    ("method", "outcome", "words"),
    [
        ("PUT", ReplicasUnavailable(2, 1, ()),
         "Quorum unavailable: 1 of 2 required replicas could be reached in time. Nothing"),
        ("PUT", ReplicasUnavailable(1, 0, ()),
         "Quorum unavailable: 0 of 1 required replica could be reached in time. Nothing"),
        ("GET", ReplicasUnavailable(1, 0, ()),
         "Quorum unavailable: 0 of 1 required replica could be reached in time. Nothing"),
        ("GET", TimedOut(1, 0, ()), "Timeout: 0 of 1 required replica replied in time."),
        ("PUT", Unknown(2, 1, (), None), "Unknown outcome: 1 of 2 required replicas acknowledged the write. "
         "The write may have been applied, or may still be applied later. Read the key before you retry."),
        ("PUT", Unknown(1, 0, (), None), "Unknown outcome: 0 of 1 required replica acknowledged the write. The"),
    ],
)  # fmt: skip
async def test_outcomes_in_words(node: Node, method: str, outcome: Any, words: str) -> None:
    node.backend.next_outcome = outcome
    assert (await node.ask(method, "/v1/kv/k")).json["detail"].startswith(words)


async def test_receipt_counts_who_acknowledged(node: Node) -> None:
    node.backend.next_outcome = WriteOk(UNKNOWN_VERSION, 3, ("n1", "n2", "n3"))
    answer = await node.ask("PUT", "/v1/kv/k?consistency=weak&w=1", data=b"v")
    assert answer.json["acks"] == 3
    assert answer.headers["KV-Receipt"] == (
        'consistency=weak, n=3, needed=1, acks=3, replicas="n1 n2 n3", coordinator="n1", epoch=4'
    )


async def test_a_tombstone_is_absent_and_still_has_an_age(node: Node) -> None:
    ballot = UNKNOWN_VERSION
    node.backend.next_outcome = ReadOk(Record(ballot, ballot, True, None), 1, ("n2",))
    answer = await node.ask("GET", "/v1/kv/k?consistency=weak")
    assert answer.status == 404
    assert answer.headers["KV-Receipt"].endswith("age=12.345")
    assert WRITTEN_MS > 0


async def test_accept_is_compared_with_the_stored_type(node: Node) -> None:
    await node.ask("PUT", "/v1/kv/k", data=b"v", headers={"Content-Type": "text/plain; charset=utf-8"})
    good = ("text/*", "text/html, */*;q=0.1")
    bad = ("image/png", "text/plain;q=0, */*")
    for accept, status in [(accept, 200) for accept in good] + [(accept, 406) for accept in bad]:
        answer = await node.ask("GET", "/v1/kv/k", headers={"Accept": accept})
        assert answer.status == status, accept


async def test_an_empty_value_is_a_value(node: Node) -> None:
    await node.ask("PUT", "/v1/kv/k", data=b"")
    answer = await node.ask("GET", "/v1/kv/k")
    assert (answer.status, answer.body, answer.headers["Content-Length"]) == (200, b"", "0")


async def test_request_ids_are_kept_when_sane_and_made_when_not(node: Node) -> None:
    kept = await node.ask("GET", "/livez", headers={"X-Request-Id": "trace-1:a/b"})
    assert kept.headers["X-Request-Id"] == "trace-1:a/b"
    made = [(await node.ask("GET", "/livez", headers={"X-Request-Id": bad})).headers["X-Request-Id"]
            for bad in ("a b", "x" * 65, '"quoted"')]  # fmt: skip
    assert len(set(made)) == 3
    assert not {"a b", '"quoted"'} & set(made)


@pytest.mark.parametrize("size", [1 << 10, (1 << 10) + 1])
@pytest.mark.parametrize("chunked", [False, True])
async def test_values_up_to_the_limit_are_taken(start: Start, size: int, chunked: bool) -> None:
    node = await start(value_bytes_max=1 << 10)

    async def pieces() -> Any:
        yield b"x" * (size - 1)
        yield b"x"

    answer = await node.ask("PUT", "/v1/kv/k", data=pieces() if chunked else b"x" * size)
    if size > 1 << 10:
        assert (answer.status, answer.json["code"], answer.json["limit"]) == (413, "too-large", 1 << 10)
        assert answer.json["outcome"] == "not-applied"
        assert node.backend.records == {}
    else:
        assert answer.status == 200
        assert node.backend.records[b"k"].value == b"x" * size


async def test_a_large_value_round_trips(start: Start) -> None:
    node = await start(value_bytes_max=16 << 20)
    value = b"0123456789abcdef" * (1 << 20)
    assert (await node.ask("PUT", "/v1/kv/k", data=value)).status == 200
    assert (await node.ask("GET", "/v1/kv/k")).body == value


async def test_receipt_tells_of_a_hint(node: Node) -> None:
    node.backend.next_outcome = WriteOk(UNKNOWN_VERSION, 1, ("n1",), hinted=True)
    answer = await node.ask("PUT", "/v1/kv/k?consistency=eventual", data=b"v")
    assert answer.headers["KV-Receipt"] == (
        'consistency=eventual, n=3, needed=1, acks=1, replicas="n1", coordinator="n1", epoch=4, hinted=1'
    )


async def test_a_hot_key_is_refused_without_asking_its_primary_each_time(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Plain strong writes alone: others may have a line of their own there, or none."""
    monkeypatch.setattr(overload, "HOT_S", 3600.0)
    monkeypatch.setattr(overload, "HOT_SHARE", 3600.0)
    for wait_s, then in ((60.0, 200), (1.0, 503)):  # of the first its own timeout was the shorter
        node.backend.next_outcome = NodeOverloaded(wait_s)
        assert (await node.ask("PUT", "/v1/kv/hot", data=b"v")).status == 503
        answer = await node.ask("PUT", "/v1/kv/hot", data=b"v")
        assert answer.status == then
    assert (answer.json["code"], answer.json["outcome"]) == ("overloaded", "not-applied")
    assert (await node.ask("PUT", "/v1/kv/another", data=b"v")).status == 200
    assert (await node.ask("PUT", "/v1/kv/hot?consistency=weak", data=b"v")).status == 200
    assert (await node.ask("PUT", "/v1/kv/hot", data=b"v", headers={"If-Match": "*"})).status == 200


async def test_a_hot_key_is_asked_for_again_after_a_moment(node: Node) -> None:
    node.backend.next_outcome = NodeOverloaded(1.0)
    assert (await node.ask("PUT", "/v1/kv/hot", data=b"v")).status == 503
    while (await node.ask("PUT", "/v1/kv/hot", data=b"v")).status != 200:
        pass
