"""Tests of the `ttl` parameter of writes, and of the remaining TTL that reads report.

tests/integration/cluster/coordination/test_expiry.py tests the expiry itself.
"""

import pytest

from tests.integration.kvstore.server.http.in_process_node import HttpNode
from tests.support.write_requests import WriteRequest


async def store_expiring(node: HttpNode, left_ms: int) -> None:
    """Store a value under the key k, and set the HTTP server's clock to `left_ms` milliseconds before it expires."""
    expires_at_ms = node.cluster.ballots.now_ms() + 3_600_000
    await node.store(b"k", b"v", expires_at_ms=expires_at_ms)
    node.freeze_http_clock(expires_at_ms - left_ms)


@pytest.mark.parametrize(("query", "ttl_ms"), [("", 0), ("?ttl=30s", 30_000), ("?consistency=weak&ttl=1d", 86_400_000)])
async def test_put_passes_its_ttl_to_the_cluster(node: HttpNode, query: str, ttl_ms: int) -> None:
    assert (await node.request("PUT", f"/v1/kv/k{query}", data=b"v")).status == 200
    (request,) = node.operations.requests
    assert isinstance(request, WriteRequest)
    assert request.ttl_ms == ttl_ms


@pytest.mark.parametrize(
    ("left_ms", "expected"),
    [(29_400, "29.4"), (29_499, "29.4"), (99, "0.0"), (0, "0.0"), (-3_000, "0.0"), (86_400_000, "86400.0")],
)
@pytest.mark.parametrize("method", ["GET", "HEAD"])
async def test_read_reports_the_remaining_ttl(node: HttpNode, method: str, left_ms: int, expected: str) -> None:
    await store_expiring(node, left_ms)
    response = await node.request(method, "/v1/kv/k")
    assert (response.status, response.headers["KV-Expires-In"]) == (200, expected)


async def test_not_modified_response_reports_the_remaining_ttl(node: HttpNode) -> None:
    await store_expiring(node, 29_400)
    response = await node.request("GET", "/v1/kv/k", headers={"If-None-Match": "*"})
    assert (response.status, response.headers["KV-Expires-In"]) == (304, "29.4")


async def test_value_without_a_ttl_has_no_expiry_field(node: HttpNode) -> None:
    await node.request("PUT", "/v1/kv/k", data=b"v")
    response = await node.request("GET", "/v1/kv/k")
    page = await node.request("GET", "/v1/kv")
    batch = await node.request("POST", "/v1/batch", json={"operations": [{"op": "get", "key": "k"}]})
    assert "KV-Expires-In" not in response.headers
    assert "expires_in" not in page.json["keys"][0]
    assert "expires_in" not in batch.json["results"][0]


async def test_write_without_a_ttl_removes_the_previous_ttl(node: HttpNode) -> None:
    await node.request("PUT", "/v1/kv/k?ttl=30s", data=b"v")
    assert 20 < float((await node.request("GET", "/v1/kv/k")).headers["KV-Expires-In"]) <= 30
    await node.request("PUT", "/v1/kv/k", data=b"v")
    assert "KV-Expires-In" not in (await node.request("GET", "/v1/kv/k")).headers


async def test_listing_reports_the_remaining_ttl(node: HttpNode) -> None:
    await store_expiring(node, 29_400)
    page = await node.request("GET", "/v1/kv")
    assert page.json["keys"][0]["expires_in"] == 29.4


async def test_batch_accepts_and_reports_a_ttl(node: HttpNode) -> None:
    operations = [
        {"op": "put", "key": "a", "value": "v", "ttl": "90s"},
        {"op": "put", "key": "b", "value": "v"},
        {"op": "get", "key": "a"},
        {"op": "get", "key": "b"},
    ]
    response = await node.request("POST", "/v1/batch", json={"operations": operations})
    assert [result["status"] for result in response.json["results"]] == [200] * 4
    assert [result.get("expires_in") for result in response.json["results"]] == [
        None,
        None,
        pytest.approx(90, abs=10),
        None,
    ]
    writes = {request.key: request.ttl_ms for request in node.operations.requests if isinstance(request, WriteRequest)}
    assert writes == {b"a": 90_000, b"b": 0}
