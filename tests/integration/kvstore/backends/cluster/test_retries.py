"""Tests which failures the cluster backend retries, on which node, and which error the caller gets in the end."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import kvstore
from kvstore.api.parsers.durations import parse_duration
from kvstore.backends.cluster import nodes
from kvstore.backends.cluster.retries import hedging
from kvstore.client.async_client import AsyncClient
from kvstore.errors import KvstoreError
from tests.support.scripted_node import (
    GRANTED,
    UNAVAILABLE,
    UNKNOWN,
    VALUE,
    WRITTEN,
    Action,
    Disconnect,
    DisconnectUnread,
    Respond,
    ScriptedNode,
    StaySilent,
    case_id,
    problem,
    serve_nodes,
)
from tests.support.tiers import quick_first

pytestmark = [pytest.mark.usefixtures("both_kinds_of_call"), pytest.mark.quick_on("blocking")]

SHORT_TIMEOUT_S = 0.6
WRITES: dict[str, Callable[[AsyncClient], Awaitable[Any]]] = {
    "put": lambda client: client.put("k", "v"),
    "delete": lambda client: client.delete("k"),
    "compare_and_set": lambda client: client.compare_and_set("k", None, "v"),
    "batch": lambda client: client.batch([kvstore.Put("k", "v")]),
    "lock": lambda client: client.lock("l", wait=0).acquire(),
}
AMBIGUOUS_FAILURES: list[Action] = [
    Disconnect(),
    DisconnectUnread(),
    UNKNOWN,
    Respond(500),
    Respond(502),
    Respond(503),
    StaySilent(),
]
"""Failures after which the client cannot know whether a write was applied."""
TEMPORARY_REJECTIONS = [UNAVAILABLE, problem(429, "overloaded"), problem(507, "disk-full")]


@pytest.mark.extended
async def test_forgotten_write_gets_no_advice_to_repeat_it() -> None:
    node = ScriptedNode(problem(504, "outcome-unknown", outcome="unknown", forgotten=True))
    async with serve_nodes(node) as urls, kvstore.connect(urls, timeout=SHORT_TIMEOUT_S) as client:
        with pytest.raises(kvstore.OutcomeUnknown, match="too old for a repeat to find out"):
            await client.incr("k", idempotency_key="order-1")


@pytest.mark.parametrize("write", quick_first(2, WRITES))
@pytest.mark.parametrize("action", AMBIGUOUS_FAILURES, ids=case_id)
@pytest.mark.usefixtures("short_release_timeout")
async def test_write_without_an_idempotency_key_is_not_retried_after_an_ambiguous_failure(
    write: str, action: Action
) -> None:
    first = ScriptedNode(action)
    second = ScriptedNode(WRITTEN)
    async with (
        serve_nodes(first, second) as urls,
        kvstore.connect(urls, timeout=SHORT_TIMEOUT_S, idempotent=False) as client,
    ):
        with pytest.raises(kvstore.OutcomeUnknown) as caught:
            await WRITES[write](client)
        assert (len(first.requests), len(second.requests)) == (1, 0)
    assert caught.value.outcome == "unknown"


FOREIGN_RESPONSES: list[Action] = [
    Respond(200, b"<html>It works!</html>", {"Content-Type": "text/html", "ETag": '"5f1-2a"'}),
    Respond(200, b""),
    Respond(200, {}),
    Respond(200, b"[1, 2]"),
    Respond(200, {"key": 1, "version": None, "results": 5, "keys": 7, "locks": [3], "token": 1, "winner": None}),
]
"""Successful responses from a server that is not a kvstore node."""
READS: dict[str, Callable[[AsyncClient], Awaitable[Any]]] = {
    "get": lambda client: client.get("k"),
    "list": lambda client: anext(client.list("k")),
    "batch": lambda client: client.batch([kvstore.Get("k")]),
    "lock_info": lambda client: client.lock_info("l"),
    "locks": lambda client: client.locks(),
    "vote_result": lambda client: client.vote_result("v"),
}


@pytest.mark.parametrize("write", [*WRITES, "vote"])
@pytest.mark.parametrize("number", range(len(FOREIGN_RESPONSES)))
@pytest.mark.usefixtures("short_release_timeout")
async def test_write_has_an_unknown_outcome_if_the_server_is_not_a_kvstore_node(write: str, number: int) -> None:
    node = ScriptedNode(FOREIGN_RESPONSES[number])
    async with serve_nodes(node) as urls, kvstore.connect(urls, timeout=SHORT_TIMEOUT_S) as client:
        send = WRITES.get(write, lambda client: client.vote("v", "me"))
        with pytest.raises(kvstore.OutcomeUnknown, match="not a kvstore node") as caught:
            await send(client)
        assert len(node.requests) == 1
    assert caught.value.status == 200
    assert node.url in caught.value.detail
    assert ("keeps trying to release" if write == "lock" else "A read cannot rule out") in caught.value.detail


@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("number", range(len(FOREIGN_RESPONSES)))
async def test_read_fails_if_the_server_is_not_a_kvstore_node(read: str, number: int) -> None:
    node = ScriptedNode(FOREIGN_RESPONSES[number])
    async with serve_nodes(node) as urls, kvstore.connect(urls, timeout=30) as client:
        with pytest.raises(kvstore.ReadFailed, match="not a kvstore node") as caught:
            await READS[read](client)
    assert node.url in caught.value.detail


async def test_response_from_a_foreign_server_does_not_renew_a_lease() -> None:
    node = ScriptedNode(GRANTED, FOREIGN_RESPONSES[0])
    async with serve_nodes(node) as urls, kvstore.connect(urls, timeout=SHORT_TIMEOUT_S) as client:
        store = await client._open_store()
        lease = await store.acquire("l", owner="me", ttl_s=10, wait_s=0, permits=1, timeout_s=None)
        with pytest.raises(kvstore.OutcomeUnknown):
            await store.renew("l", lease.token, timeout_s=None)


async def test_outcome_unknown_carries_the_version_that_the_write_would_have() -> None:
    async with serve_nodes(ScriptedNode(UNKNOWN)) as urls, kvstore.connect(urls, timeout=1) as client:
        with pytest.raises(kvstore.OutcomeUnknown) as caught:
            await client.put("k", "v")
    assert (caught.value.version, caught.value.status, caught.value.fields["got"]) == ("9", 504, 1)


@pytest.mark.parametrize("action", TEMPORARY_REJECTIONS, ids=case_id)
@pytest.mark.parametrize("write", ["put", "delete"])
@pytest.mark.alone
async def test_temporarily_rejected_write_is_retried_on_the_next_node(write: str, action: Action) -> None:
    first = ScriptedNode(action)
    second = ScriptedNode(WRITTEN)
    async with serve_nodes(first, second) as urls, kvstore.connect(urls) as client:
        start_s = time.monotonic()
        await WRITES[write](client)
        assert time.monotonic() - start_s < 1
    assert (len(first.requests), len(second.requests)) == (1, 1)


async def test_sent_write_has_an_unknown_outcome_if_the_client_is_closed(unreachable_url: str) -> None:
    """The outcome is unknown even for a write that the client could otherwise retry."""
    node = ScriptedNode(StaySilent())
    async with serve_nodes(node) as urls, kvstore.connect([*urls, unreachable_url]) as client:
        writing = asyncio.create_task(client.put("k", "v", if_match="9"))
        while not node.requests:  # noqa: ASYNC110 - the node has no event to wait for
            await asyncio.sleep(0.01)
        await client.close()
        with pytest.raises(kvstore.OutcomeUnknown):
            await writing


async def test_unreachable_node_is_skipped(unreachable_url: str) -> None:
    node = ScriptedNode(WRITTEN)
    async with serve_nodes(node) as urls, kvstore.connect([unreachable_url, *urls]) as client:
        assert (await client.put("k", "v")).acks == 2


async def test_call_is_not_applied_if_no_node_is_reachable(unreachable_url: str, other_unreachable_url: str) -> None:
    urls = [unreachable_url, other_unreachable_url]
    async with kvstore.connect(urls, timeout=0.3) as client:
        for call in (WRITES["put"], lambda client: client.get("k")):
            with pytest.raises(kvstore.NoNodeReachable) as caught:
                await call(client)
            assert all(f"{url.removeprefix('http://')}: " in caught.value.detail for url in urls)
            assert caught.value.outcome == "not-applied"


@pytest.mark.alone
async def test_temporary_rejection_is_retried_until_the_deadline_and_then_raised() -> None:
    node = ScriptedNode(UNAVAILABLE)
    async with serve_nodes(node) as urls, kvstore.connect(urls, timeout=SHORT_TIMEOUT_S) as client:
        start_s = time.monotonic()
        with pytest.raises(kvstore.QuorumUnavailable) as caught:
            await client.put("k", "v")
        assert time.monotonic() - start_s < SHORT_TIMEOUT_S + 0.5
    assert (caught.value.fields["needed"], caught.value.outcome, caught.value.status) == (2, "not-applied", 503)
    assert 2 <= len(node.requests) <= 10, "the pauses between retries must grow"


async def test_rejection_by_a_node_takes_precedence_over_a_connection_error(unreachable_url: str) -> None:
    async with (
        serve_nodes(ScriptedNode(UNAVAILABLE)) as urls,
        kvstore.connect([*urls, unreachable_url], timeout=0.3) as client,
    ):
        with pytest.raises(kvstore.QuorumUnavailable):
            await client.put("k", "v")


async def test_retry_waits_for_the_retry_after_time() -> None:
    node = ScriptedNode(problem(503, "overloaded", headers={"Retry-After": "1"}), WRITTEN)
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        await client.put("k", "v")
        assert node.requests[1].received_at - node.requests[0].received_at >= 1


@pytest.mark.alone
async def test_retry_after_beyond_the_deadline_fails_immediately() -> None:
    node = ScriptedNode(problem(503, "overloaded", headers={"Retry-After": "30"}))
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        start_s = time.monotonic()
        with pytest.raises(kvstore.Overloaded) as caught:
            await client.put("k", "v")
        assert time.monotonic() - start_s < 1
    assert caught.value.fields["retry_after"] == 30


@pytest.mark.parametrize(
    "action",
    [*TEMPORARY_REJECTIONS, Disconnect(), *map(Respond, (429, 500, 502, 503)), problem(504, "timeout", "none")],
    ids=case_id,
)
async def test_failed_read_is_retried_on_the_next_node(action: Action) -> None:
    first = ScriptedNode(action)
    second = ScriptedNode(VALUE)
    async with serve_nodes(first, second) as urls, kvstore.connect(urls) as client:
        value = await client.get("k")
        assert value is not None
        assert (value.text, value.version, value.content_type) == ("v", "1", "text/plain")


async def test_read_is_also_sent_to_the_next_node_if_the_first_does_not_respond(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(hedging, "QUIET_S", 0.3)
    silent = ScriptedNode(StaySilent())
    other = ScriptedNode(VALUE)
    async with serve_nodes(silent, other) as urls, kvstore.connect(urls) as client:
        assert await client.get("k") is not None
        timeouts = [parse_duration(node.requests[0].query["timeout"]) for node in (silent, other)]
        assert (timeouts[0], timeouts[1] < timeouts[0]) == (4.4, True), "the second node must get a shorter timeout"


@pytest.mark.extended
async def test_slow_snapshot_is_not_sent_to_the_next_node_at_once() -> None:
    other = ScriptedNode(problem(403, "forbidden", "none"))
    async with serve_nodes(ScriptedNode(StaySilent()), other) as urls, kvstore.connect(urls) as client:
        with pytest.raises(kvstore.NotAllowed):
            await anext(client.list("k", snapshot=True))
    assert parse_duration(other.requests[0].query["timeout"]) <= 3


@pytest.mark.parametrize(
    ("action", "error"),
    [
        (StaySilent(), kvstore.ReadTimedOut),
        (problem(504, "timeout", "none"), kvstore.ReadTimedOut),
        (Disconnect(), kvstore.ReadFailed),
        (Respond(502), kvstore.ReadFailed),
        (UNAVAILABLE, kvstore.QuorumUnavailable),
    ],
    ids=case_id,
)
async def test_error_of_a_failed_read_matches_the_cause(action: Action, error: type[KvstoreError]) -> None:
    async with serve_nodes(ScriptedNode(action)) as urls, kvstore.connect(urls, timeout=SHORT_TIMEOUT_S) as client:
        with pytest.raises(error) as caught:
            await client.get("k")
    assert "Cannot connect" not in str(caught.value)


@pytest.mark.parametrize(
    ("response", "error"),
    [
        (problem(400, "bad-parameter"), kvstore.BadRequest),
        (problem(400, "bad-key"), kvstore.BadRequest),
        (problem(400, "needs-strong"), kvstore.NeedsStrong),
        (problem(400, "bad-fence"), kvstore.BadFence),
        (problem(403, "forbidden"), kvstore.NotAllowed),
        (problem(401, "unauthenticated"), kvstore.NotAllowed),
        (problem(413, "too-large", limit=3), kvstore.TooLarge),
        (problem(412, "version-mismatch", version="8"), kvstore.VersionMismatch),
        (problem(412, "exists", version="8"), kvstore.Exists),
        (problem(412, "fenced", version=None, fence=9), kvstore.Fenced),
        (Respond(404), kvstore.BadRequest),
        (problem(503, "overloaded", "unknown"), kvstore.OutcomeUnknown),
    ],
    ids=case_id,
)
async def test_permanent_error_is_raised_without_a_retry(response: Respond, error: type[KvstoreError]) -> None:
    first = ScriptedNode(response)
    second = ScriptedNode(WRITTEN)
    async with serve_nodes(first, second) as urls, kvstore.connect(urls, idempotent=False) as client:
        with pytest.raises(KvstoreError) as caught:
            await client.put("k", "v")
        assert (len(first.requests), len(second.requests)) == (1, 0)
    assert type(caught.value) is error
    if isinstance(caught.value, kvstore.Fenced):
        assert (caught.value.version, caught.value.fence) == (None, 9)
    elif isinstance(caught.value, kvstore.ConditionFailed):
        assert caught.value.version == "8"
    elif isinstance(caught.value, kvstore.TooLarge):
        assert caught.value.limit == 3


@pytest.mark.parametrize("method", ["txn", "batch"])
async def test_read_of_several_keys_reports_that_its_retry_was_not_allowed(method):
    node = ScriptedNode(Disconnect(), problem(403, "forbidden"))
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        with pytest.raises(kvstore.NotAllowed):
            await getattr(client, method)([kvstore.Get("a"), kvstore.Get("b")])
    assert len(node.requests) == 2


async def test_retries_share_one_deadline_and_send_the_remaining_time() -> None:
    node = ScriptedNode(UNAVAILABLE, UNAVAILABLE, UNAVAILABLE, WRITTEN)
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        await client.put("k", "v", timeout=2)
        await client.put("k", "v", timeout=300)
        timeouts = [parse_duration(request.query["timeout"]) for request in node.requests[:4]]
        assert timeouts[0] == 1.7
        assert timeouts == sorted(timeouts, reverse=True)
        assert timeouts[-1] < timeouts[0]
        assert node.requests[4].query["timeout"] == "60s", "60 s is the longest timeout that a node accepts"


async def test_vote_is_retried_after_a_lost_response() -> None:
    decided = Respond(200, {"name": "v", "winner": "me", "candidate": "me", "value": [1], "decided_at": "now"})
    for action in (Disconnect(), UNKNOWN, Respond(500)):
        first = ScriptedNode(action)
        second = ScriptedNode(decided)
        async with serve_nodes(first, second) as urls, kvstore.connect(urls) as client:
            decision = await client.vote("v", "me", [1])
            assert (decision.winner, decision.value, decision.is_new) == ("me", [1], False)
            assert first.requests[0].json() == second.requests[0].json() == {"candidate": "me", "value": [1]}


async def test_vote_has_an_unknown_outcome_if_every_retry_after_a_lost_response_fails() -> None:
    async with (
        serve_nodes(ScriptedNode(Disconnect(), UNAVAILABLE)) as urls,
        kvstore.connect(urls, timeout=SHORT_TIMEOUT_S) as client,
    ):
        with pytest.raises(kvstore.OutcomeUnknown):
            await client.vote("v", "me")


async def test_unresponsive_node_does_not_use_up_the_deadline_of_an_idempotent_call() -> None:
    decided = Respond(201, {"name": "v", "winner": "me", "candidate": "me", "value": None})
    async with (
        serve_nodes(ScriptedNode(StaySilent()), ScriptedNode(decided)) as urls,
        kvstore.connect(urls, timeout=1) as client,
    ):
        assert (await client.vote("v", "me")).is_new


async def test_read_only_batch_is_retried() -> None:
    response = Respond(200, {"results": [{"status": 404, "key": "k", "code": "not-found"}]})
    async with serve_nodes(ScriptedNode(Disconnect()), ScriptedNode(response)) as urls, kvstore.connect(urls) as client:
        assert await client.batch([kvstore.Get("k")]) == [None]


@pytest.mark.alone
async def test_read_only_batch_without_a_response_is_a_failed_read() -> None:
    async with (
        serve_nodes(ScriptedNode(StaySilent())) as urls,
        kvstore.connect(urls, timeout=SHORT_TIMEOUT_S) as client,
    ):
        with pytest.raises(kvstore.ReadFailed):
            await client.get_many(["k"])


async def test_call_above_the_concurrency_limit_waits_and_is_not_sent_after_its_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(nodes, "REQUESTS_MAX", 1)
    node = ScriptedNode(StaySilent())
    async with serve_nodes(node) as urls, kvstore.connect(urls, timeout=SHORT_TIMEOUT_S) as client:
        first = asyncio.ensure_future(client.put("k", "v"))
        await asyncio.sleep(0)
        with pytest.raises(kvstore.Overloaded, match="Nothing was sent"):
            await client.put("k", "v", timeout=0.2)
        with pytest.raises(kvstore.OutcomeUnknown):
            await first
        assert len(node.requests) == 1


@pytest.mark.extended
async def test_waiting_call_is_not_sent_just_before_its_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each slot would otherwise go to a call that is about to time out, and its outcome would be unknown."""
    monkeypatch.setattr(nodes, "REQUESTS_MAX", 1)
    node = ScriptedNode(StaySilent())
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        calls = [client.put("k", "v", timeout=2.0) for _ in range(3)]
        errors = await asyncio.gather(*calls, return_exceptions=True)
        assert sorted(type(error).__name__ for error in errors) == ["OutcomeUnknown", "Overloaded", "Overloaded"]
        assert len(node.requests) == 1
