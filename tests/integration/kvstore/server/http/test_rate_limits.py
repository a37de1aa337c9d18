"""Tests of the rate limits of access tokens. Most of them stop the node's request clock, so that no bucket refills."""

import asyncio
import json
import time
from base64 import b64encode
from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore.backends.cluster import nodes
from kvstore.server.http.admission.rejection_delay import TRIAL_DELAY_S
from kvstore.server.http.pipeline import paced_responses
from tests.integration.kvstore.server.http.in_process_node import HttpNode, HttpResponse, StartNode
from tests.integration.kvstore.server.http.probes import metric, wait_until
from tests.integration.kvstore.server.http.raw_http import send
from tests.integration.kvstore.server.http.test_access import ROOT, bearer, create_token

ALL = ("read", "write", "lock")


@pytest.fixture
async def node(start_node: StartNode, tmp_path: Path) -> HttpNode:
    (tmp_path / "root").write_text(ROOT)
    return await start_node(root_token_file=tmp_path / "root")


def set_clock(node: HttpNode, now_s: float) -> float:
    node.server._dispatcher.clock = lambda: now_s
    return now_s


async def call(node: HttpNode, token: str, method: str, path: str, body: Any = None, **headers: str) -> HttpResponse:
    return await node.request(method, path, json=body, headers=bearer(token) | headers)


def puts(count: int, prefix: str = "k") -> dict[str, Any]:
    return {"operations": [{"op": "put", "key": f"{prefix}{number}", "value": "v"} for number in range(count)]}


async def test_requests_beyond_the_rate_are_rejected_and_counted_for_their_token_only(node: HttpNode) -> None:
    token = await create_token(node, *ALL, name="job", rate="5/s")
    other = await create_token(node, *ALL, name="other")
    now_s = set_clock(node, time.monotonic())
    stream = await asyncio.open_connection("127.0.0.1", node.port)

    async def statuses(secret: str, count: int) -> list[int]:
        raw = f"GET /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {secret}\r\n\r\n".encode()
        return [(await send(stream, raw)).status for _ in range(count)]

    assert await statuses(token, 9) == [404] * 5 + [429] * 4
    assert await statuses(other, 9) == [404] * 9
    rejected = await call(node, token, "PUT", "/v1/kv/k", "v")
    assert (rejected.status, rejected.headers["Retry-After"], node.records) == (429, "1", {})
    assert (rejected.json["code"], rejected.json["outcome"]) == ("rate-limited", "not-applied")
    set_clock(node, now_s + 0.2)
    assert await statuses(token, 2) == [404, 429]
    stream[1].close()

    assert (await call(node, ROOT, "GET", "/v1/stats/tokens")).json["tokens"][:2] == [
        {"name": "job", "rate": "5/s", "requests": 12, "rejected": 6},
        {"name": "other", "rate": None, "requests": 9, "rejected": 0},
    ]
    assert metric(node, 'kvstore_token_requests_total{token="job"}') == 12
    assert metric(node, 'kvstore_token_rejections_total{token="job"}') == 6
    await call(node, ROOT, "DELETE", "/v1/tokens/job")
    assert b'token="job"' not in node.metrics.exposition()


async def test_repeated_rejection_waits_for_the_pace_unless_its_timeout_is_short(
    node: HttpNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = await create_token(node, *ALL, name="job", rate="1/s")
    set_clock(node, time.monotonic())
    stream = await asyncio.open_connection("127.0.0.1", node.port)

    async def status(query: str) -> int:
        raw = f"GET /v1/kv/k{query} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\r\n"
        async with asyncio.timeout(10):
            return (await send(stream, raw.encode())).status

    monkeypatch.setattr(paced_responses, "TICK_S", 600)
    assert [await status("?timeout=100ms") for _ in range(4)][1:] == [429] * 3
    monkeypatch.setattr(paced_responses, "TICK_S", 0.2)
    sent_s = time.monotonic()
    assert await status("") == 429
    assert time.monotonic() - sent_s > 0.15
    stream[1].close()


@pytest.mark.extended
async def test_rejections_are_delayed_for_a_client_that_retries_without_a_pause(node: HttpNode) -> None:
    token = await create_token(node, *ALL, name="job", rate="1/s")
    raw = f"GET /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\r\n".encode()
    stream = await asyncio.open_connection("127.0.0.1", node.port)
    began_s = time.monotonic()
    for number in range(1_500):
        set_clock(node, began_s + number / 1_000)
        sent_s = time.monotonic()
        status = (await send(stream, raw)).status
        if (took_s := time.monotonic() - sent_s) > TRIAL_DELAY_S / 2 and status == 429:
            break
    stream[1].close()
    assert took_s > TRIAL_DELAY_S / 2


@pytest.mark.parametrize("path", ["/v1/batch", "/v1/txn"])
async def test_one_request_may_overdraw_the_bucket_and_a_rejected_one_can_be_repeated(
    node: HttpNode, path: str
) -> None:
    token = await create_token(node, *ALL, rate="10/s")
    now_s = set_clock(node, time.monotonic())

    async def write(prefix: str) -> HttpResponse:
        return await call(node, token, "POST", path, puts(25, prefix), **{"Idempotency-Key": prefix})

    responses = dict(zip("abc", await asyncio.gather(*map(write, "abc")), strict=True))
    rejected = [prefix for prefix, response in responses.items() if response.status == 429]
    assert (len(rejected), len(node.records)) == (2, 25)
    assert responses[rejected[0]].headers["Retry-After"] == "2"
    set_clock(node, now_s + 2)
    assert ((await write(rejected[0])).status, len(node.records)) == (200, 50)


async def test_prefix_delete_removes_the_keys_of_one_second_and_says_where_to_continue(node: HttpNode) -> None:
    token = await create_token(node, *ALL, rate="4/s")
    await call(node, ROOT, "POST", "/v1/batch", puts(9))
    set_clock(node, time.monotonic())
    assert (await call(node, token, "DELETE", "/v1/kv?prefix=k")).json == {"deleted": 4, "next": "k3"}
    assert (await call(node, token, "DELETE", "/v1/kv?prefix=k&after=k3")).status == 429


async def test_each_shared_call_counts_but_leases_and_discovery_are_never_rejected(node: HttpNode) -> None:
    token = await create_token(node, *ALL, rate="4/s")
    set_clock(node, time.monotonic())
    lock = (await call(node, token, "POST", "/v1/locks/l", {"owner": "me", "ttl": "60s"})).json["token"]
    term = (await call(node, token, "POST", "/v1/elections/e", {"candidate": "me", "ttl": "60s"})).json["token"]
    renewal = b64encode(json.dumps({"token": lock}).encode()).decode()
    calls = [["GET", "/v1/kv/k"]] * 4 + [["PUT", "/v1/locks/l", {"Content-Type": "application/json"}, renewal]]
    async with node.session.post(f"http://127.0.0.1:{node.port}/v1/calls", json=calls, headers=bearer(token)) as shared:
        lines = sorted(map(json.loads, (await shared.read()).splitlines()))
    assert [line[1] for line in lines] == [404, 404, 429, 429, 200]
    assert (await call(node, token, "PUT", "/v1/elections/e", {"token": term})).status == 200
    assert (await call(node, token, "DELETE", "/v1/elections/e", **{"KV-Lock-Token": term})).status == 200
    assert (await call(node, token, "DELETE", "/v1/locks/l", **{"KV-Lock-Token": lock})).status == 200
    assert [(await call(node, token, "GET", path)).status for path in ("/v1/cluster", "/v1/whoami")] == [200, 429]


async def test_only_an_administrator_of_all_keys_grants_more_than_its_own_rate(node: HttpNode) -> None:
    async def status(creator: str, rate: str | None) -> int:
        body = {"name": f"t{time.monotonic_ns()}", "allow": ["read:app/"], "rate": rate}
        return (await call(node, creator, "POST", "/v1/tokens", body)).status

    limited = await create_token(node, "admin:app/", rate="100/s")
    assert [await status(limited, rate) for rate in ("100/s", "101/s", None)] == [201, 403, 403]
    assert await status(await create_token(node, "admin", rate="100/s"), None) == 201
    assert [await status(ROOT, rate) for rate in ("0/s", "5", "1.5/s", "5/m", "1000001/s", "")] == [400] * 6


async def test_rejected_retry_of_a_write_with_an_unknown_outcome_stays_unknown(node: HttpNode) -> None:
    token = await create_token(node, *ALL, rate="1/s")
    set_clock(node, time.monotonic())
    async with kvstore.connect(f"http://127.0.0.1:{node.port}", token=token, timeout=1) as client:
        node.operations.next_outcome = RuntimeError("the first attempt ends with status 500")
        with pytest.raises(kvstore.OutcomeUnknown, match="429") as lost:
            await client.put("k", "v")
        key = lost.value.fields["idempotency_key"]
        with pytest.raises(kvstore.OutcomeUnknown, match="429"):
            await client.put("k", "v", idempotency_key=key)
        with pytest.raises(kvstore.Overloaded, match="Rate limit exceeded"):
            await client.put("other", "v")
    assert (await call(node, token, "PUT", "/v1/kv/k", "v", **{"Idempotency-Key": key})).json["outcome"] == "unknown"


@pytest.mark.extended
async def test_clients_wait_for_the_rate_limit_without_flooding_the_node(node: HttpNode) -> None:
    token = await create_token(node, *ALL, name="job", rate="50/s")
    url = f"http://127.0.0.1:{node.port}"

    def write_synchronously() -> None:
        with kvstore.connect(url, token=token, timeout=30) as client:
            for number in range(60):
                client.put(f"sync/{number}", "v")
            assert client.delete_prefix("sync/") == 60

    async with kvstore.connect(url, token=token, timeout=30) as client:
        await client.put_many({f"many/{number}": "v" for number in range(80)})
        await asyncio.gather(*(client.incr("counter") for _ in range(60)))
        assert (await client.get("counter")).text == "60"
    await asyncio.to_thread(write_synchronously)
    assert 0 < metric(node, 'kvstore_token_rejections_total{token="job"}') < 600


@pytest.mark.extended
async def test_lock_is_released_while_waiting_calls_take_all_of_the_clients_slots(node: HttpNode) -> None:
    token = await create_token(node, *ALL, name="job", rate="1/s")
    set_clock(node, time.monotonic())
    async with kvstore.connect(f"http://127.0.0.1:{node.port}", token=token, timeout=60) as client:
        async with client.lock("l", ttl=60):
            waiting = [asyncio.create_task(client.get("k")) for _ in range(nodes.REQUESTS_MAX)]
            await wait_until(lambda: metric(node, 'kvstore_token_rejections_total{token="job"}') >= len(waiting))
        assert not any(task.done() for task in waiting)
        for task in waiting:
            task.cancel()
        await asyncio.wait(waiting)
    assert (await call(node, ROOT, "GET", "/v1/locks/l")).json["code"] == "not-held"
