"""Tests of GET, HEAD, PUT and DELETE of a single key."""

from typing import Any
from urllib.parse import quote

import pytest

from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import (
    Conflict,
    NodeOverloaded,
    NoDiskSpace,
    ReplicasUnavailable,
    TimedOut,
    Unknown,
    WriteOk,
)
from kvstore.server.http.admission import overload
from kvstore.storage.ballot import unix_ms_of
from tests.integration.kvstore.server.http.in_process_node import WRITTEN_MS, HttpNode, StartNode
from tests.integration.kvstore.server.http.probes import wait_until

RECEIPT = 'consistency=strong, n=1, needed=1, acks=1, replicas="n1", coordinator="n1", epoch=1'


async def test_value_is_read_back_as_it_was_written(node: HttpNode) -> None:
    body = bytes(range(256))
    written = await node.request("PUT", "/v1/kv/a/b", data=body, headers={"Content-Type": "image/png"})
    read = await node.request("GET", "/v1/kv/a/b")
    version = written.json["version"]
    assert written.status == 200
    assert written.json == {"key": "a/b", "version": version, "consistency": "strong", "acks": 1, "replicas": 1}
    assert written.headers["ETag"] == read.headers["ETag"] == f'"{version}"'
    assert written.headers["KV-Receipt"] == read.headers["KV-Receipt"] == RECEIPT
    assert (read.status, read.body, read.headers["Content-Type"]) == (200, body, "image/png")
    assert read.headers["X-Content-Type-Options"] == "nosniff"
    assert "Last-Modified" not in read.headers


async def test_receipt_names_the_replicas_that_formed_the_quorum(node_with_one_peer_down: HttpNode) -> None:
    written = await node_with_one_peer_down.request("PUT", "/v1/kv/k", data=b"v")
    read = await node_with_one_peer_down.request("GET", "/v1/kv/k")
    assert (written.json["acks"], written.json["replicas"]) == (2, 3)
    for response in (written, read):
        receipt = response.headers["KV-Receipt"].replace("n2 n1", "n1 n2")
        assert receipt == 'consistency=strong, n=3, needed=2, acks=2, replicas="n1 n2", coordinator="n1", epoch=1'


async def test_missing_key_returns_404_and_deleting_it_succeeds(node: HttpNode) -> None:
    missing = await node.request("GET", "/v1/kv/k")
    assert (missing.status, missing.json["code"], missing.json["outcome"]) == (404, "not-found", "none")
    assert missing.headers["KV-Receipt"] == RECEIPT
    await node.request("PUT", "/v1/kv/k", data=b"1")
    for _ in range(2):
        deleted = await node.request("DELETE", "/v1/kv/k")
        assert (deleted.status, deleted.json["key"]) == (200, "k")
        assert deleted.headers["KV-Receipt"] == RECEIPT
    assert (await node.request("GET", "/v1/kv/k")).status == 404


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
async def test_keys_round_trip_unchanged(node: HttpNode, path: str, key: str) -> None:
    written = await node.request("PUT", f"/v1/kv/{path}", data=b"v")
    assert (written.status, written.json["key"]) == (200, key)
    assert set(node.records) == {key.encode()}
    assert (await node.request("GET", f"/v1/kv/{quote(key, safe='')}")).body == b"v"


@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE"])
async def test_invalid_key_is_rejected(node: HttpNode, method: str) -> None:
    for path in ("", "%ff", "%zz", "%", "%4", "%00", "a%00b", "%ED%A0%80", "%C3", "x" * 1025, "%25" * 1025, "%+1",
                 "%%41"):  # fmt: skip
        response = await node.request(method, f"/v1/kv/{path}")
        assert (response.status, response.json["code"]) == (400, "bad-key"), path
        assert response.json["outcome"] == ("none" if method == "GET" else "not-applied"), path
    assert node.operations.requests == []


@pytest.mark.parametrize("level", list(Level))
async def test_consistency_quorum_and_timeout_parameters_reach_the_cluster(
    node_without_quorum: HttpNode, level: Level
) -> None:
    node = node_without_quorum
    node.assume_no_policies()
    await node.request("PUT", f"/v1/kv/k?consistency={level}&w=all&timeout=250ms", data=b"v")
    await node.request("GET", f"/v1/kv/k?r=2&timeout=1m&consistency={level}")
    write, read = node.operations.requests
    assert (write.level, write.needed, write.timeout_s) == (level, 3, 0.25)
    assert (read.level, read.needed, read.timeout_s) == (level, 2, 60.0)


async def test_default_consistency_level_comes_from_the_node_settings(start_node: StartNode) -> None:
    weak = await start_node(consistency=Level.WEAK)
    response = await weak.request("PUT", "/v1/kv/k", data=b"v")
    assert response.json["consistency"] == "weak"


async def test_weak_read_reports_the_age_of_the_value(node: HttpNode) -> None:
    await node.store(b"k", b"v")
    node.freeze_http_clock(WRITTEN_MS + 12_345)
    weak = await node.request("GET", "/v1/kv/k?consistency=weak")
    strong = await node.request("GET", "/v1/kv/k")
    missing = await node.request("GET", "/v1/kv/absent?consistency=eventual")
    assert weak.headers["KV-Receipt"].endswith("epoch=1, age=12.345")
    assert "age=" not in strong.headers["KV-Receipt"]
    assert "age=" not in missing.headers["KV-Receipt"]


async def test_conditional_write_succeeds_only_if_its_condition_holds(node: HttpNode) -> None:
    create = {"If-None-Match": "*"}
    etag = (await node.request("PUT", "/v1/kv/k", data=b"1", headers=create)).headers["ETag"]
    version = etag.strip('"')
    twice = await node.request("PUT", "/v1/kv/k", data=b"2", headers=create)
    assert (twice.status, twice.json["code"], twice.json["version"]) == (412, "exists", version)
    assert twice.json["outcome"] == "not-applied"
    changed = await node.request("PUT", "/v1/kv/k", data=b"3", headers={"If-Match": etag})
    assert changed.status == 200
    stale = await node.request("DELETE", "/v1/kv/k", headers={"If-Match": etag})
    assert (stale.status, stale.json["code"], stale.json["version"]) == (
        412, "version-mismatch", changed.json["version"],
    )  # fmt: skip
    absent = await node.request("PUT", "/v1/kv/absent", data=b"1", headers={"If-Match": "*"})
    assert (absent.status, absent.json["code"], absent.json["version"]) == (412, "version-mismatch", None)
    assert (await node.request("DELETE", "/v1/kv/k", headers={"If-Match": "*"})).status == 200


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
async def test_invalid_header_or_parameter_is_rejected_before_it_reaches_the_cluster(
    node_without_quorum: HttpNode, method: str, query: str, headers: dict[str, str], code: str
) -> None:
    node = node_without_quorum  # The rows about r and w need three replicas.
    data = b"v" if method == "PUT" else None
    response = await node.request(method, f"/v1/kv/k{query}", data=data, headers=headers)
    assert response.json["code"] == code
    assert response.json["status"] == response.status
    assert response.json["type"] == f"urn:kvstore:{code}"
    assert response.json["outcome"] == ("none" if method == "GET" else "not-applied")
    assert response.json["request_id"] == response.headers["X-Request-Id"]
    assert response.headers["Content-Type"] == "application/problem+json"
    assert 'n=3, acks=0, replicas="", coordinator="n1", epoch=1' in response.headers["KV-Receipt"]
    assert node.operations.requests == []


@pytest.mark.parametrize(("method", "outcome"), [("GET", "none"), ("PUT", "not-applied"), ("DELETE", "not-applied")])
async def test_strong_request_fails_without_a_quorum(node_without_quorum: HttpNode, method: str, outcome: str) -> None:
    response = await node_without_quorum.request(method, "/v1/kv/k")
    assert (response.status, response.json["code"], response.json["outcome"]) == (503, "quorum-unavailable", outcome)
    assert response.json["needed"] == 2
    assert node_without_quorum.records == {}


async def test_write_whose_commit_outlasts_the_timeout_has_an_unknown_outcome(node: HttpNode) -> None:
    await node.request("PUT", "/v1/kv/other", data=b"v")  # The first write also reserves ballots on disk.
    node.pause_commits()
    response = await node.request("PUT", "/v1/kv/k?consistency=weak&timeout=50ms", data=b"v")
    assert (response.status, response.json["code"], response.json["outcome"]) == (504, "outcome-unknown", "unknown")
    assert b"k" not in node.records


async def test_write_is_not_applied_when_the_disk_is_full(node: HttpNode) -> None:
    node.engine.directory.bytes_free = 1
    await wait_until(lambda: bool(node.cluster.health.flags & HealthFlag.READ_ONLY))
    response = await node.request("PUT", "/v1/kv/k", data=b"v")
    assert (response.status, response.json["code"], response.json["outcome"]) == (507, "disk-full", "not-applied")
    assert node.records == {}


VERSION_TEXT = "016a40d100000000"
INJECTED_VERSION = 0x016A40D100000000


@pytest.mark.parametrize(
    ("outcome", "status", "expected"),
    [
        (ReplicasUnavailable(2, 1, ("n1",)), 503,
         {"code": "quorum-unavailable", "outcome": "not-applied", "needed": 2, "got": 1}),
        (Unknown(2, 1, ("n1",), INJECTED_VERSION), 504,
         {"code": "outcome-unknown", "outcome": "unknown", "needed": 2, "got": 1, "version": VERSION_TEXT}),
        (Unknown(2, 0, (), None), 504, {"code": "outcome-unknown", "outcome": "unknown", "version": None}),
        (NodeOverloaded(1.5), 503, {"code": "overloaded", "outcome": "not-applied"}),
        (NodeOverloaded(90.0), 503, {"code": "overloaded", "retry_after_s": 5}),
        (NoDiskSpace("Disk full: the disk is full"), 507,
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
async def test_each_write_failure_maps_to_its_status_and_problem_document(
    node: HttpNode, outcome: Any, status: int, expected: dict[str, Any]
) -> None:
    node.operations.next_outcome = outcome
    response = await node.request("PUT", "/v1/kv/k", data=b"v")
    assert response.status == status
    assert expected.items() <= response.json.items()
    assert b"boom" not in response.body
    assert b"Traceback" not in response.body
    assert ("Retry-After" in response.headers) == isinstance(outcome, NodeOverloaded)
    assert 'coordinator="n1", epoch=1' in response.headers["KV-Receipt"]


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
async def test_each_read_failure_maps_to_its_status_and_problem_document(
    node: HttpNode, outcome: Any, status: int, expected: dict[str, Any]
) -> None:
    node.operations.next_outcome = outcome
    response = await node.request("GET", "/v1/kv/k")
    assert response.status == status
    assert expected.items() <= response.json.items()
    if not isinstance(outcome, NodeOverloaded | Exception):
        assert 'acks=1, replicas="n1"' in response.headers["KV-Receipt"]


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
        ("PUT", Unknown(2, 1, (), None), "Outcome unknown: 1 of 2 required replicas acknowledged the write. "
         "The write may have been applied. A read cannot rule out that the write is still on its way, so retry only if "
         "applying it twice does no harm."),
        ("PUT", Unknown(1, 0, (), None), "Outcome unknown: 0 of 1 required replica acknowledged the write. The"),
    ],
)  # fmt: skip
async def test_failure_detail_says_how_many_replicas_replied(
    node: HttpNode, method: str, outcome: Any, words: str
) -> None:
    node.operations.next_outcome = outcome
    assert (await node.request(method, "/v1/kv/k")).json["detail"].startswith(words)


async def test_receipt_counts_acknowledgements_beyond_the_quorum(node_without_quorum: HttpNode) -> None:
    node = node_without_quorum
    node.assume_no_policies()
    node.operations.next_outcome = WriteOk(INJECTED_VERSION, 3, ("n1", "n2", "n3"))
    response = await node.request("PUT", "/v1/kv/k?consistency=weak&w=1", data=b"v")
    assert response.json["acks"] == 3
    assert response.headers["KV-Receipt"] == (
        'consistency=weak, n=3, needed=1, acks=3, replicas="n1 n2 n3", coordinator="n1", epoch=1'
    )


async def test_weak_read_of_a_deleted_key_returns_404_with_the_age_of_the_tombstone(node: HttpNode) -> None:
    await node.store(b"k", b"v")
    deleted = await node.request("DELETE", "/v1/kv/k")
    node.freeze_http_clock(unix_ms_of(int(deleted.json["version"], 16)) + 12_345)
    response = await node.request("GET", "/v1/kv/k?consistency=weak")
    assert response.status == 404
    assert response.headers["KV-Receipt"].endswith("age=12.345")


async def test_accept_header_is_compared_with_the_stored_content_type(node: HttpNode) -> None:
    await node.request("PUT", "/v1/kv/k", data=b"v", headers={"Content-Type": "text/plain; charset=utf-8"})
    good = ("text/*", "text/html, */*;q=0.1")
    bad = ("image/png", "text/plain;q=0, */*")
    for accept, status in [(accept, 200) for accept in good] + [(accept, 406) for accept in bad]:
        response = await node.request("GET", "/v1/kv/k", headers={"Accept": accept})
        assert response.status == status, accept


async def test_empty_value_is_stored_and_returned(node: HttpNode) -> None:
    await node.request("PUT", "/v1/kv/k", data=b"")
    response = await node.request("GET", "/v1/kv/k")
    assert (response.status, response.body, response.headers["Content-Length"]) == (200, b"", "0")


async def test_valid_request_id_is_kept_and_an_invalid_one_is_replaced(node: HttpNode) -> None:
    kept = await node.request("GET", "/livez", headers={"X-Request-Id": "trace-1:a/b"})
    assert kept.headers["X-Request-Id"] == "trace-1:a/b"
    generated = [(await node.request("GET", "/livez", headers={"X-Request-Id": bad})).headers["X-Request-Id"]
            for bad in ("a b", "x" * 65, '"quoted"')]  # fmt: skip
    assert len(set(generated)) == 3
    assert not {"a b", '"quoted"'} & set(generated)


@pytest.mark.parametrize("size", [1 << 10, (1 << 10) + 1])
@pytest.mark.parametrize("chunked", [False, True])
async def test_value_is_accepted_up_to_the_size_limit(start_node: StartNode, size: int, chunked: bool) -> None:
    node = await start_node(value_bytes_max=1 << 10)

    async def pieces() -> Any:
        yield b"x" * (size - 1)
        yield b"x"

    response = await node.request("PUT", "/v1/kv/k", data=pieces() if chunked else b"x" * size)
    if size > 1 << 10:
        assert (response.status, response.json["code"], response.json["limit"]) == (413, "too-large", 1 << 10)
        assert response.json["outcome"] == "not-applied"
        assert node.records == {}
    else:
        assert response.status == 200
        assert node.records[b"k"].value == b"x" * size


async def test_large_value_round_trips(start_node: StartNode) -> None:
    node = await start_node(value_bytes_max=16 << 20)
    value = b"0123456789abcdef" * (1 << 20)
    assert (await node.request("PUT", "/v1/kv/k", data=value)).status == 200
    assert (await node.request("GET", "/v1/kv/k")).body == value


@pytest.mark.parametrize("flag", ["deferred", "unreplicated"])
async def test_receipt_reports_a_hinted_write(node: HttpNode, flag: str) -> None:
    node.operations.next_outcome = WriteOk(INJECTED_VERSION, 1, ("n1",), hinted=True, **{flag: True})
    response = await node.request("PUT", "/v1/kv/k?consistency=eventual", data=b"v")
    assert response.headers["KV-Receipt"] == (
        f'consistency=eventual, n=1, needed=1, acks=1, replicas="n1", coordinator="n1", epoch=1, hinted=1, {flag}=1'
    )


async def test_hot_key_is_rejected_without_asking_its_primary_again(
    node: HttpNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only unconditional strong writes are rejected, because other writes do not wait in the same queue."""
    monkeypatch.setattr(overload, "HOT_S", 3600.0)
    monkeypatch.setattr(overload, "HOT_SHARE", 3600.0)
    # The first rejection does not mark the key as hot, because its expected wait is longer than the request's timeout.
    for wait_s, expected_status in ((60.0, 200), (1.0, 503)):
        node.operations.next_outcome = NodeOverloaded(wait_s)
        assert (await node.request("PUT", "/v1/kv/hot", data=b"v")).status == 503
        response = await node.request("PUT", "/v1/kv/hot", data=b"v")
        assert response.status == expected_status
    assert (response.json["code"], response.json["outcome"]) == ("overloaded", "not-applied")
    assert (await node.request("PUT", "/v1/kv/another", data=b"v")).status == 200
    assert (await node.request("PUT", "/v1/kv/hot?consistency=weak", data=b"v")).status == 200
    assert (await node.request("PUT", "/v1/kv/hot", data=b"v", headers={"If-Match": "*"})).status == 200


async def test_hot_key_is_accepted_again_after_a_short_time(node: HttpNode) -> None:
    node.operations.next_outcome = NodeOverloaded(1.0)
    assert (await node.request("PUT", "/v1/kv/hot", data=b"v")).status == 503
    while (await node.request("PUT", "/v1/kv/hot", data=b"v")).status != 200:
        pass
