"""Tests how the cluster backend encodes calls as HTTP requests, and decodes the responses."""

import asyncio
import math
from base64 import b64encode
from collections.abc import AsyncGenerator
from typing import cast

import pytest

import kvstore
from kvstore.api.parsers.durations import parse_duration
from tests.support.scripted_node import (
    VALUE,
    WRITTEN,
    Respond,
    ScriptedNode,
    StaySilent,
    problem,
    serve_nodes,
)


async def test_batch_encodes_its_operations_and_returns_errors_as_results() -> None:
    results = [
        {"status": 200, "key": "a", "version": "5", "acks": 2},
        {"status": 412, "code": "exists", "detail": "The key exists.", "outcome": "not-applied", "version": "3"},
        {"status": 200, "key": "c", "version": "4", "acks": 1, "content_type": "x/y", "value_base64": "AP8="},
        {"status": 504, "code": "outcome-unknown", "detail": "Outcome unknown.", "outcome": "unknown"},
        {"status": 504, "code": "timeout", "detail": "Timeout.", "outcome": "none"},
    ]
    node = ScriptedNode(Respond(200, {"results": results}, {"KV-Receipt": 'consistency=strong, n=3, coordinator="n1"'}))
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        put, exists, got, unknown, failed = await client.batch(
            [
                kvstore.Put("a", "text", ttl=1.5, content_type="t/t", fence=kvstore.Fence("a=b", 4)),
                kvstore.Put("b", b"\x00\xff", create=True),
                kvstore.Get("c"),
                kvstore.Delete("d", if_match="7"),
                kvstore.Get("e"),
            ],
            w="all",
        )
        operations = node.requests[0].json()["operations"]
    assert isinstance(put, kvstore.Written)
    assert (put.version, put.level, put.acks, put.replicas) == ("5", "strong", 2, 3)
    assert isinstance(exists, kvstore.Exists)
    assert isinstance(got, kvstore.Value)
    assert (got.value, got.content_type) == (b"\x00\xff", "x/y")
    assert isinstance(unknown, kvstore.OutcomeUnknown)
    assert isinstance(failed, kvstore.ReadTimedOut)
    assert operations == [
        {"op": "put", "key": "a", "value": "text", "ttl": "1500ms", "content_type": "t/t", "fence": "a%3Db=4"},
        {"op": "put", "key": "b", "value_base64": "AP8=", "create": True},
        {"op": "get", "key": "c"},
        {"op": "delete", "key": "d", "if_match": "7"},
        {"op": "get", "key": "e"},
    ]


async def test_options_and_conditions_are_sent_as_query_parameters_and_headers() -> None:
    node = ScriptedNode(WRITTEN)
    async with serve_nodes(node) as urls, kvstore.connect(urls, consistency="weak") as client:
        await client.put("a/é", "v", if_match="12", fence=kvstore.Fence("lo/ck", 3), ttl=30, w=2, content_type="a/b")
        await client.put("k", b"", create=True)
        await client.delete("k", if_match="*")
        await client.compare_and_set("k", kvstore.Value("k", b"x", "33", ""), None)
    put, create, delete, swap = node.requests
    assert (put.path, put.headers["If-Match"], put.headers["KV-Fence"]) == ("/v1/kv/a/%C3%A9", '"12"', "lo%2Fck=3")
    assert (put.query["w"], put.query["ttl"], put.query["consistency"]) == ("2", "30s", "strong")
    assert put.headers["Content-Type"] == "a/b"
    assert (create.headers["If-None-Match"], create.query["consistency"]) == ("*", "strong")
    assert (delete.method, delete.headers["If-Match"]) == ("DELETE", "*")
    assert (swap.method, swap.headers["If-Match"], swap.query["consistency"]) == ("DELETE", '"33"', "strong")


async def test_compare_and_set_by_value_retries_while_only_the_version_changes() -> None:
    def read(version: str, value: bytes = b"old") -> Respond:
        return Respond(200, value, {"ETag": f'"{version}"', "KV-Receipt": "n=3"})

    mismatch = problem(412, "version-mismatch", version="2")
    node = ScriptedNode(read("1"), mismatch, read("2"), mismatch, read("3"), WRITTEN)
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        await client.compare_and_set("k", "old", "new")
    assert [request.headers.get("If-Match") for request in node.requests if request.method == "PUT"] == [
        '"1"',
        '"2"',
        '"3"',
    ]
    other = ScriptedNode(read("1"), mismatch, read("2", b"other"))
    async with serve_nodes(other) as urls, kvstore.connect(urls) as client:
        with pytest.raises(kvstore.VersionMismatch) as caught:
            await client.compare_and_set("k", "old", "new")
        assert caught.value.version == "2"
    absent = ScriptedNode(problem(404, "not-found", "none"))
    async with serve_nodes(absent) as urls, kvstore.connect(urls) as client:
        with pytest.raises(kvstore.VersionMismatch) as caught:
            await client.compare_and_set("k", "old", "new")
        assert caught.value.version is None


async def test_credentials_in_the_url_are_sent_as_basic_authentication() -> None:
    node = ScriptedNode(VALUE)
    async with serve_nodes(node) as (url,), kvstore.connect(url.replace("//", "//me:s%40cret@")) as client:
        await client.get("k")
    assert node.requests[0].headers["Authorization"] == f"Basic {b64encode(b'me:s@cret').decode()}"


async def test_list_requests_one_page_after_another() -> None:
    def page(keys: str, next_key: str | None) -> Respond:
        items = [{"key": key, "version": "1", "size": 1, "content_type": "t", "value": "v"} for key in keys]
        return Respond(200, {"keys": items} | ({"next": next_key} if next_key else {}))

    node = ScriptedNode(page("ab", "b"), page("cd", "d"), page("e", None))
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        assert [(entry.key, entry.text) async for entry in client.list("x", values=True)] == [(k, "v") for k in "abcde"]
        assert [request.query.get("after") for request in node.requests] == [None, "b", "d"]
        assert node.requests[0].query["prefix"] == "x"
    node = ScriptedNode(page("ab", "b"), page("c", "c"))
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        assert [entry.key async for entry in client.list(limit=3)] == ["a", "b", "c"]
        assert [request.query["limit"] for request in node.requests] == ["3", "1"]


def listing_page(key: str, *, is_last: bool = False) -> Respond:
    item = {"key": key, "version": "1", "size": 1, "content_type": "t"}
    return Respond(200, {"keys": [item]} | ({} if is_last else {"next": key}))


async def test_listing_option_that_the_node_does_not_know_is_unsupported() -> None:
    rejection = problem(400, "bad-parameter", parameter="reverse", detail="The route does not accept this parameter.")
    async with serve_nodes(ScriptedNode(rejection)) as urls, kvstore.connect(urls) as client:
        with pytest.raises(kvstore.Unsupported, match="Unsupported reverse"):
            await anext(client.list(reverse=True))


async def test_long_listing_requests_a_page_early_and_reports_its_error_in_order(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("kvstore.client.methods.listing.PREFETCH_AGE_S_MAX", math.inf)
    node = ScriptedNode(*map(listing_page, "abc"), problem(403, "forbidden"))
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        entries = client.list()
        assert [(await anext(entries)).key for _ in range(3)] == ["a", "b", "c"]
        async with asyncio.timeout(30):
            while len(node.requests) < 4:  # noqa: ASYNC110 - the node has no event for this
                await asyncio.sleep(0.001)
        with pytest.raises(kvstore.NotAllowed):
            await anext(entries)
    assert [request.query["limit"] for request in node.requests] == ["100", "1000", "1000", "1000"]


@pytest.mark.parametrize(
    ("limit", "value_bytes", "is_large"), [(None, 10, True), (4_002, 10, False), (None, 1_000, False)]
)
async def test_long_listing_allows_large_pages_only_within_its_limit_and_for_small_values(
    monkeypatch: pytest.MonkeyPatch, limit: int | None, value_bytes: int, is_large: bool
) -> None:
    monkeypatch.setattr("kvstore.client.methods.listing.PREFETCH_AGE_S_MAX", math.inf)
    item = {"version": "1", "size": value_bytes, "content_type": "t", "value": "x" * value_bytes}
    pages = [Respond(200, {"keys": [{"key": key, **item}], "next": key}) for key in "abc"]
    node = ScriptedNode(*pages, listing_page("d", is_last=True))
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        assert [entry.key async for entry in client.list(values=True, limit=limit)] == list("abcd")
    assert ["pages=large" in request.headers["Accept"] for request in node.requests] == [False, False, False, is_large]


async def test_listing_that_is_closed_cancels_the_page_that_it_requested_early() -> None:
    node = ScriptedNode(*map(listing_page, "abc"), StaySilent())
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        entries = cast(AsyncGenerator[kvstore.Entry], client.list())
        assert [(await anext(entries)).key for _ in range(3)] == ["a", "b", "c"]
        await entries.aclose()
        requests = [task for task in asyncio.all_tasks() if "KeyPager" in repr(task.get_coro())]
        assert all(task.cancelling() for task in requests)


async def test_count_and_prefix_delete_send_a_limit_only_with_the_callers_idempotency_key() -> None:
    node = ScriptedNode(Respond(200, {"count": 1}), Respond(200, {"deleted": 1}), Respond(200, {"deleted": 1}))
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        await client.count("a")
        await client.delete_prefix("a")
        await client.delete_prefix("a", idempotency_key="mine")
    assert [request.query.get("limit") for request in node.requests] == [None, None, "1000"]


async def test_count_asks_for_a_short_page_first_and_retries_with_the_whole_timeout() -> None:
    node = ScriptedNode(problem(504, "timeout"), Respond(200, {"count": 1}))
    async with serve_nodes(node) as urls, kvstore.connect(urls, timeout=60) as client:
        assert await client.count() == 1
    first, second = (parse_duration(request.query["timeout"]) for request in node.requests)
    assert first <= 2 < second
