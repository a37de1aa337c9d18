"""Tests of GET /v1/kv, which lists keys."""

import base64

import pytest
from msgspec import msgpack

from kvstore.api.bodies.list_pages import PACKED_PAGE_TYPE, PackedPage
from kvstore.cluster.model.requests import TimedOut
from tests.integration.kvstore.server.http.in_process_node import HttpNode


async def put_keys(node: HttpNode, *keys: str) -> None:
    for key in keys:
        await node.request("PUT", f"/v1/kv/{key}", data=key.encode())


async def test_pages_list_all_keys_in_byte_order(node: HttpNode) -> None:
    keys = ["a", "a%2Fb", "a%2Fb%2Fc", "b", "%C3%A9", "z"]
    await put_keys(node, *keys)
    found: list[str] = []
    after = ""
    while True:
        page = (await node.request("GET", f"/v1/kv?limit=2{after}")).json
        found += [item["key"] for item in page["keys"]]
        if "next" not in page:
            break
        after = "&after=" + page["next"].replace("/", "%2F")
    assert found == ["a", "a/b", "a/b/c", "b", "z", "\u00e9"]


@pytest.mark.parametrize(("parameter", "keys"), [("", "a"), ("; pages=large", "abcd"), ("; pages=other", "a")])
async def test_packed_page_exceeds_the_limit_only_if_the_client_allows_it(
    node: HttpNode, parameter: str, keys: str
) -> None:
    await put_keys(node, *"abcde")
    headers = {"Accept": f"{PACKED_PAGE_TYPE}{parameter}, application/json"}
    page = msgpack.decode((await node.request("GET", "/v1/kv?limit=1", headers=headers)).body, type=PackedPage)
    assert (b"".join(row.key for row in page.rows).decode(), page.next) == (keys, keys[-1])


async def test_listing_shows_version_size_and_content_type(node: HttpNode) -> None:
    written = await node.request("PUT", "/v1/kv/a+b", data=b"\x00\xff", headers={"Content-Type": "image/png"})
    version = written.json["version"]
    item = {"key": "a+b", "version": version, "size": 2, "content_type": "image/png"}
    response = await node.request("GET", "/v1/kv?prefix=a%2B")
    assert response.json == {"keys": [item]}
    assert response.headers["KV-Receipt"].startswith("consistency=strong, n=1, needed=1, acks=1")
    valued = (await node.request("GET", "/v1/kv?values=true")).json["keys"][0]
    assert valued == item | {"value_base64": base64.b64encode(b"\x00\xff").decode()}


async def test_query_parameters_reach_the_cluster(node_without_quorum: HttpNode) -> None:
    node = node_without_quorum
    await node.request(
        "GET", "/v1/kv?prefix=%25_%C3%A9&after=x%20y&limit=7&values=true&consistency=weak&r=2&timeout=1s"
    )
    (request,) = node.operations.requests
    assert (request.prefix, request.after, request.limit, request.values) == ("%_\u00e9".encode(), b"x y", 7, True)
    assert (request.level, request.needed, request.timeout_s) == ("weak", 2, 1.0)


@pytest.mark.parametrize(
    "query",
    ["limit=0", "limit=1001", "limit=x", "limit=1_0", "values=1", "prefix=%ff", "prefix=%zz", "prefix=%00", "w=1",
     "after=" + "x" * 1025, "prefix", "limit=1&limit=2", "ttl=1s", "%6cimit=1"],
)  # fmt: skip
async def test_invalid_query_parameter_is_rejected(node: HttpNode, query: str) -> None:
    response = await node.request("GET", f"/v1/kv?{query}")
    assert (response.status, response.json["code"]) == (400, "bad-parameter")
    assert response.json["parameter"]
    assert node.operations.requests == []


async def test_listing_that_times_out_returns_504(node: HttpNode) -> None:
    node.operations.next_outcome = TimedOut(2, 1, ("n1",))
    response = await node.request("GET", "/v1/kv")
    assert (response.status, response.json["code"], response.json["got"]) == (504, "timeout", 1)
    assert (await node.request("GET", "/v1/kv")).json == {"keys": []}
