"""Tests POST /v1/policies/harms."""

from typing import Any

from tests.integration.kvstore.server.http.in_process_node import HttpNode
from tests.integration.kvstore.server.http.test_token_renewal import call, node
from tests.support.tokens import ROOT_TOKEN

__all__ = ["node"]

HARMLESS = {
    "turns_history_on": False,
    "lowered_size_limit": None,
    "may_inherit_size_limit": False,
    "raised_writes_need": None,
    "blocked": [],
    "usage": None,
}


async def harms(node: HttpNode, prefix: str, token: str = ROOT_TOKEN, **settings: Any) -> Any:
    return (await call(node, token, "POST", f"/v1/policies/harms?prefix={prefix}", **settings)).json


async def set_policy(node: HttpNode, prefix: str, **settings: Any) -> None:
    assert (await call(node, ROOT_TOKEN, "PUT", f"/v1/policies?prefix={prefix}", **settings)).status == 200


async def test_history_is_turned_on_only_where_none_is_inherited(node: HttpNode) -> None:
    await set_policy(node, "a/", keep_versions=5)
    assert await harms(node, "a/b/", keep_versions=2) == HARMLESS
    assert await harms(node, "b/", keep_for="1h") == HARMLESS | {"turns_history_on": True}
    assert len((await call(node, ROOT_TOKEN, "GET", "/v1/policies")).json["policies"]) == 1


async def test_size_limit_falls_for_keys_without_a_longer_policy(node: HttpNode) -> None:
    for prefix, limit in (("a/", 100), ("a/b/", 500), ("a/b/c/", 900)):
        await set_policy(node, prefix, value_bytes_max=limit)
    assert await harms(node, "a/b/", value_bytes_max=600) == HARMLESS
    assert await harms(node, "a/", value_bytes_max=None) == HARMLESS
    removed = await harms(node, "a/b/", value_bytes_max=None)
    assert removed["lowered_size_limit"] == {"old": 500, "new": 100, "except_prefixes": ["a/b/c/"]}
    first = await harms(node, "b/", value_bytes_max=7)
    assert first["lowered_size_limit"] == {"old": None, "new": 7, "except_prefixes": []}


async def test_size_limit_of_a_policy_that_the_caller_cannot_list_is_not_revealed(node: HttpNode) -> None:
    await set_policy(node, "a/", value_bytes_max=100)
    await set_policy(node, "a/b/", value_bytes_max=500)
    token = (await call(node, ROOT_TOKEN, "POST", "/v1/tokens", name="team", allow=["admin:a/b/"])).json["token"]
    assert await harms(node, "a/b/", token, value_bytes_max=None) == HARMLESS | {"may_inherit_size_limit": True}


async def test_writes_need_of_a_shorter_prefix_applies_once_the_own_is_removed(node: HttpNode) -> None:
    await set_policy(node, "a/", writes_need="strong")
    await set_policy(node, "a/b/", writes_need="quorum")
    token = (await call(node, ROOT_TOKEN, "POST", "/v1/tokens", name="team", allow=["admin:a/b/"])).json["token"]
    assert await harms(node, "a/b/", writes_need=None) == HARMLESS | {"raised_writes_need": "strong"}
    assert await harms(node, "a/b/", token, writes_need=None) == HARMLESS | {"raised_writes_need": "hidden"}
    assert await harms(node, "a/", writes_need=None) == HARMLESS


async def test_usage_covers_every_page_of_keys_and_histories(node: HttpNode) -> None:
    await set_policy(node, "a/", keep_versions=2)
    for start in range(0, 1_200, 100):
        puts = [{"op": "put", "key": f"a/{number:04}", "value": "1234"} for number in range(start, start + 100)]
        assert (await call(node, ROOT_TOKEN, "POST", "/v1/batch?timeout=60s", operations=puts)).status == 200
    found = await harms(node, "a/&timeout=60s", keys_max=1)
    assert found["usage"] == {"keys": 1_200, "bytes": 24_000, "is_complete": True}
