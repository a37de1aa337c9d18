"""A policy affects only the requests that can reach its keys, and the errors that it causes name it."""

from pathlib import Path
from typing import Any

import pytest

from kvstore.api import paths
from tests.integration.kvstore.server.http.in_process_node import HttpNode, HttpResponse, StartNode
from tests.integration.kvstore.server.http.test_consistency_policies import WRITES, set_policy
from tests.integration.kvstore.server.http.test_token_renewal import call, create
from tests.support.tokens import ROOT_TOKEN


def error_of(response: HttpResponse) -> dict[str, Any]:
    """Return the error of a request, or of the first operation of a batch."""
    return response.json.get("results", [response.json])[0]


def assert_names(response: HttpResponse, prefix: str, setting: str) -> None:
    error = error_of(response)
    assert f"the policy of the prefix {prefix!r} has {setting}" in error.get("detail", ""), error
    assert error["policy"] == prefix


@pytest.mark.extended
async def test_write_that_lacks_replicas_names_the_policy(node_with_one_peer_down: HttpNode) -> None:
    node = node_with_one_peer_down
    await node.request("PUT", "/v1/kv/p/k", data=b"1")
    await set_policy(node, "p/", w="all")
    await set_policy(node, "p/k", value_bytes_max=100)
    for write in WRITES:
        assert_names(await write.send(node, "timeout=300ms"), "p/", "w=all")
        own_choice = error_of(await write.send(node, "timeout=300ms&w=all"))
        assert "polic" not in str(own_choice), write


async def test_read_that_lacks_replicas_names_the_policy(node_with_one_peer_down: HttpNode) -> None:
    node = node_with_one_peer_down
    await set_policy(node, "p/", r="all")
    for target in ("/v1/kv/p/k?", "/v1/kv?", "/v1/kv?snapshot=true&", "/v1/count?", "/v1/kv?consistency=weak&"):
        assert_names(await node.request("GET", f"{target}timeout=300ms"), "p/", "r=all")
        assert "polic" not in str((await node.request("GET", f"{target}timeout=300ms&r=all")).json)
    assert_names(await node.request("DELETE", "/v1/kv?prefix=p&timeout=300ms"), "p/", "r=all")
    gets = [{"op": "get", "key": key} for key in ("other", "p/k")]
    assert_names(await node.request("POST", f"{paths.BATCH}?timeout=300ms", json={"operations": gets}), "p/", "r=all")


async def test_refusal_at_the_strong_level_names_the_policy_that_chose_it(start_node: StartNode) -> None:
    node = await start_node(members=3, running=3, consistency="weak")
    await set_policy(node, "p/", consistency="strong")
    assert_names(await node.request("GET", "/v1/kv/p/k?r=1"), "p/", "consistency=strong")
    assert "policy" not in (await node.request("GET", "/v1/kv/p/k?r=1&consistency=strong")).json
    assert "policy" not in (await node.request("GET", "/v1/kv/p/k?r=9")).json


async def test_listing_follows_only_the_policies_within_its_bounds(node_with_one_peer_down: HttpNode) -> None:
    node = node_with_one_peer_down
    await set_policy(node, "p/", r="all")
    await set_policy(node, "p/q/", r=1)
    for query in ("end=p/", "start=q", "after=q", "reverse=true&after=o", "start=p/q/a&end=p/q/z"):
        assert (await node.request("GET", f"/v1/kv?{query}")).status == 200, query
    for query in ("end=p/a", "start=p/z", "after=p/q/z", "reverse=true&after=q"):
        assert_names(await node.request("GET", f"/v1/kv?{query}&timeout=300ms"), "p/", "r=all")


async def test_tenant_neither_follows_nor_learns_the_policy_of_another(start_node: StartNode, tmp_path: Path) -> None:
    (tmp_path / "root").write_text(ROOT_TOKEN)
    node = await start_node(members=3, running=2, root_token_file=tmp_path / "root")
    await call(node, ROOT_TOKEN, "PUT", "/v1/policies?prefix=shop/", r="all")
    owner, other = await create(node, "owner", "read:shop/a/"), await create(node, "other", "read:hr/")
    for route in (paths.LISTING, paths.COUNT):
        assert (await call(node, other, "GET", route)).status == 200
        assert_names(await call(node, owner, "GET", f"{route}?timeout=300ms"), "shop/", "r=all")
    for token, prefixes in ((owner, ["shop/"]), (other, [])):
        health = await call(node, token, "GET", paths.CLUSTER_HEALTH)
        assert (health.status, health.json["blocked_prefixes"]) == (503, prefixes)
        overview = (await call(node, token, "GET", "/v1/cluster?problems=true")).json
        assert "prefix-blocked" in [problem["kind"] for problem in overview["problems"]]
        assert ("shop/" in f"{health.json}{overview}") == bool(prefixes)


async def test_size_limit_and_history_name_their_policy(node: HttpNode) -> None:
    await set_policy(node, "p/", value_bytes_max=1)
    await set_policy(node, "p/h/", keep_versions=2)
    put = {"json": {"operations": [{"op": "put", "key": "p/h/k", "value": "10"}]}}
    for method, target, body, prefix in (
        ("PUT", "/v1/kv/p/h/k", {"data": b"10"}, "p/"),
        ("PUT", "/v1/kv/p/k?consistency=weak", {"data": b"10"}, "p/"),
        ("POST", "/v1/append/p/h/k", {"data": b"10"}, "p/"),
        ("POST", "/v1/append/p/k?consistency=weak", {"data": b"10"}, "p/"),
        ("POST", "/v1/incr/p/h/k?by=10", {}, "p/"),
        ("POST", paths.BATCH, put, "p/"),
        ("POST", paths.TXN, put, "p/"),
        ("DELETE", "/v1/kv/p/h/k?consistency=weak", {}, "p/h/"),
        ("POST", "/v1/incr/p/h/k?consistency=weak", {}, "p/h/"),
        ("DELETE", "/v1/kv?prefix=p/&consistency=weak", {}, "p/h/"),
    ):
        error = error_of(await node.request(method, target, **body))
        assert (error.get("policy"), f"policy of the prefix {prefix!r}" in error["detail"]) == (prefix, True), target
