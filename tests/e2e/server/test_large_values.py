"""Tests of the size limits and memory use of a real node when small requests refer to large values."""

import json
import re
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster_harness import ClusterHarness
from tests.support.http_client import JSON, Client, HttpResponse
from tests.support.tiers import quick_first

MIB = 1 << 20
KEYS = [f"large/{number:02}" for number in range(40)]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    """Start a node with 160 MiB of values, of which almost none fit in its cache."""
    flags = ["--value-bytes-max=4MiB", "--cache-bytes-max=8MiB"]
    with ClusterHarness(tmp_path_factory.mktemp("large"), 1, replicas=1, flags=flags) as cluster:
        for key in KEYS:
            assert call(cluster, "PUT", f"/v1/kv/{key}", b"v" * 4 * MIB).status == 200
        yield cluster


def call(node: ClusterHarness, method: str, path: str, body: Any = None, **headers: str) -> HttpResponse:
    if isinstance(body, list):
        body = json.dumps({"operations": body}).encode()
    headers = JSON | {name.replace("_", "-"): text for name, text in headers.items()}
    with closing(Client(node.http_address("n1"))) as client:
        return client.call(method, f"{path}{'&' if '?' in path else '?'}timeout=60s", body, headers)


def peak_mib(node: ClusterHarness) -> int:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{node.pid('n1')}/status").read_text())[0]) >> 10


@pytest.mark.skipif(sys.platform != "linux", reason="reads the peak memory from /proc")
@pytest.mark.extended
def test_requests_load_only_a_few_large_values_at_a_time(node: ClusterHarness) -> None:
    before = peak_mib(node)
    deletes = [{"op": "delete", "key": key} for key in KEYS[:14]]
    assert call(node, "POST", "/v1/txn", [*deletes, {"op": "touch", "key": "missing", "ttl": "1h"}]).status == 404
    results = call(node, "POST", "/v1/batch", [{"op": "get", "key": key} for key in [*KEYS, "absent"]]).json()[
        "results"
    ]
    assert sorted(result["status"] for result in results) == [200] * 4 + [404] + [413] * 36
    creates = [{"op": "put", "key": key, "value": "", "create": True} for key in KEYS]
    assert {result["status"] for result in call(node, "POST", "/v1/batch", creates).json()["results"]} == {412}
    with ThreadPoolExecutor(len(KEYS)) as pool:
        assert set(pool.map(lambda key: call(node, "HEAD", f"/v1/kv/{key}").status, KEYS)) == {200}
        rejected = pool.map(lambda _: call(node, "PUT", f"/v1/kv/{KEYS[0]}", b"", If_None_Match="*").status, KEYS)
        assert set(rejected) == {412}
    for _ in KEYS:  # The body of a rejected request must be freed without a garbage collection.
        assert call(node, "PUT", f"/v1/kv/{KEYS[0]}", bytes(4 * MIB), If_None_Match="*").status == 412
    assert call(node, "POST", "/v1/batch", b'{"operations":[' + b"[]," * (5 * MIB) + b"1]}").status == 413
    assert peak_mib(node) - before < 120


@pytest.mark.extended
def test_versions_that_a_transaction_creates_count_towards_its_limits(node: ClusterHarness) -> None:
    put = {"op": "put", "key": "log", "value": "x" * 3 * MIB}
    append = {"op": "append", "key": "log", "value": "y"}
    for operations, limit in ([append, {"op": "get", "key": "log"}] * 400, 16 * MIB), ([append] * 900, 1 << 30):
        rejected = call(node, "POST", "/v1/txn", [put, *operations])
        assert (rejected.status, rejected.json()["limit"], rejected.json()["outcome"]) == (413, limit, "not-applied")
    assert call(node, "GET", "/v1/kv/log").status == 404


@pytest.mark.extended
def test_a_retry_gets_the_first_response_although_the_values_have_grown(node: ClusterHarness) -> None:
    operations = [{"op": "incr", "key": "count"}, *[{"op": "get", "key": "grows"}] * 5]
    first = call(node, "POST", "/v1/txn", operations, Idempotency_Key="first")
    assert call(node, "PUT", "/v1/kv/grows", bytes(4 * MIB)).status == 200
    retry = call(node, "POST", "/v1/txn", operations, Idempotency_Key="first")
    assert (retry.status, retry.json()) == (200, first.json())
    assert call(node, "POST", "/v1/txn", operations, Idempotency_Key="second").status == 413
    assert call(node, "GET", "/v1/kv/count").body == b"1"


@pytest.mark.parametrize("path", quick_first(1, ["/v1/txn", "/v1/batch"]))
def test_size_limit_counts_value_bytes_and_not_their_json_encoding(node: ClusterHarness, path: str) -> None:
    value = "\0" * (3 * MIB - 2) + '\\"'
    key = f"zeros{path}"
    assert call(node, "POST", path, [{"op": "put", "key": key, "value": value}]).status == 200
    too_much = [{"op": "put", "key": key, "value": "x" * size} for size in [4 * MIB] * 4 + [1]]
    assert call(node, "POST", path, too_much).json()["limit"] == 16 * MIB
    twice = b'{"operations":[{"op":"put","value":"%b","key":"a","key":"b"}]}' % (b"x" * MIB)
    assert call(node, "POST", path, twice).code == "bad-json"
    assert call(node, "GET", f"/v1/kv/{key}").body == value.encode()


@pytest.mark.extended
def test_a_prefix_delete_removes_all_large_values(node: ClusterHarness) -> None:
    assert call(node, "DELETE", "/v1/kv?prefix=large/").json() == {"deleted": len(KEYS)}
