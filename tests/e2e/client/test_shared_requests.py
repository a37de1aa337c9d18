"""Concurrent calls share HTTP requests, and each keeps its own result, error, cancellation and access check."""

import asyncio
import json
from base64 import b64decode, b64encode
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import kvstore
from tests.support.cluster_harness import ClusterHarness
from tests.support.http_client import Client
from tests.support.relay import Relay, http_error


def is_shared(request: bytes) -> bool:
    return request.startswith(b"POST /v1/calls")


@pytest.fixture
def relay(cluster3: ClusterHarness) -> Iterator[Relay]:
    with Relay(cluster3.url("n1")) as relay:
        yield relay


async def test_concurrent_calls_share_requests_and_keep_their_results(relay: Relay) -> None:
    large = bytes(range(256)) * 1_000
    async with kvstore.connect(relay.address, timeout=30) as client:
        await client.put("large", large)
        await asyncio.gather(*(client.put(f"own/{number}", str(number)) for number in range(60)))
        *found, absent, big, rejected = await asyncio.gather(
            *(client.get(f"own/{number}") for number in range(60)),
            client.get("absent"),
            client.get("large"),
            client.put("own/0", "again", create=True),
            return_exceptions=True,
        )
    assert [(value.text, value.receipt.level) for value in found] == [(str(number), "strong") for number in range(60)]
    assert (absent, big.value, type(rejected)) == (None, large, kvstore.Exists)
    assert relay.request_count < 20


async def test_calls_of_a_shared_request_keep_their_own_conditions_and_content_types(relay: Relay) -> None:
    types = ["text/plain", "text/csv"] * 4
    async with kvstore.connect(relay.address, timeout=30) as client:
        written = [await client.put(f"conditions/{number}", "old") for number in range(len(types))]
        pairs = zip(written, types, strict=True)
        await asyncio.gather(*(client.put(old.key, "new", if_match=old, content_type=kind) for old, kind in pairs))
        assert [entry.content_type async for entry in client.list("conditions/")] == types


@pytest.mark.parametrize("status", [404, 408, 429])
async def test_writes_are_not_sent_again_after_a_proxy_fails_their_shared_request(relay: Relay, status: int) -> None:
    key = f"proxy/{status}"
    async with kvstore.connect(relay.address, timeout=30, idempotent=False) as client:
        for _ in range(3):
            await asyncio.gather(*(client.get(key) for _ in range(10)))
        relay.fail_after(is_shared, http_error(status))
        results = await asyncio.gather(*(client.incr(key) for _ in range(10)), return_exceptions=True)
        assert {type(result) for result in results} - {int} == {kvstore.OutcomeUnknown}
        assert int((await client.get(key)).text) <= 10


async def test_writes_whose_shared_response_is_lost_are_applied_once(relay: Relay) -> None:
    async with kvstore.connect(relay.address, timeout=30) as client:
        await client.get("lost")
        relay.fail_after(is_shared)
        assert sorted(await asyncio.gather(*(client.incr("lost") for _ in range(20)))) == list(range(1, 21))
    assert not relay.failures_left


async def test_cancelled_call_is_not_sent_and_does_not_affect_the_others(relay: Relay) -> None:
    async with kvstore.connect(relay.address, timeout=30) as client:
        await client.get("cancel/")
        calls = [asyncio.create_task(client.put(f"cancel/{number}", "x")) for number in range(5)]
        await asyncio.sleep(0)
        calls[3].cancel()
        await asyncio.wait(calls)
        assert [entry.key[-1] async for entry in client.list("cancel/")] == ["0", "1", "2", "4"]


async def test_free_locks_are_acquired_in_shared_requests_and_a_held_one_is_waited_for(relay: Relay) -> None:
    async with kvstore.connect(relay.address, timeout=30) as client:
        held = client.lock("shared/0")
        await held.acquire()
        waiter, *free = [client.lock(f"shared/{number}", wait=60) for number in range(40)]
        before = relay.request_count
        waiting = asyncio.create_task(waiter.acquire())
        await asyncio.gather(*(lock.acquire() for lock in free))
        assert relay.request_count - before < 10
        assert not waiting.done()
        await held.release()
        await waiting
        await asyncio.gather(*(lock.release() for lock in (waiter, *free)))


async def test_cancelled_call_of_a_shared_request_does_not_leave_its_lock_held(relay: Relay) -> None:
    async with kvstore.connect(relay.address, timeout=30) as client:
        await client.get("cancelled")
        names = [f"cancelled/{number}" for number in range(5)]
        calls = [asyncio.create_task(client.lock(name, ttl=600, wait=60).acquire()) for name in names]
        while b"POST /v1/calls" not in relay.from_clients:  # noqa: ASYNC110
            await asyncio.sleep(0)
        assert all(call.cancel() for call in calls[1:])
        await asyncio.wait(calls)
        for name in names[1:]:
            async with client.lock(name, wait=30):
                pass


async def test_lock_wait_continues_after_a_first_attempt_that_exceeded_the_timeout(
    cluster3: ClusterHarness, relay: Relay
) -> None:
    async with kvstore.connect(cluster3.endpoints) as other, kvstore.connect(relay.address, timeout=1) as client:
        held = other.lock("outlasted", ttl=60)
        await held.acquire()
        await client.get("outlasted")
        relay.response_delay_s = 1.2
        waiting = asyncio.create_task(client.lock("outlasted", wait=60).acquire())
        while b"KV-Waited" not in relay.from_clients and not waiting.done():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        relay.response_delay_s = 0
        await held.release()
        await waiting


def test_call_in_a_shared_request_cannot_wait_for_a_lock(clients: dict[str, Client]) -> None:
    body = b64encode(b'{"owner": "me", "wait": "10s"}').decode()
    calls = json.dumps([["POST", "/v1/locks/waited", {"Content-Type": "application/json"}, body]]).encode()
    _, status, _, problem = clients["n1"].call("POST", "/v1/calls", calls, {"Content-Type": "application/json"}).json()
    assert status == 400
    assert b"cannot wait" in b64decode(problem)


async def test_slow_call_does_not_delay_the_others(relay: Relay) -> None:
    async with kvstore.connect(relay.address, timeout=60) as client:
        version = int((await client.put("slow", "old")).version, 16)
        future_version = f"{version + (1 << 22):016x}"  # The read waits until the key has a newer version.
        calls = [client.get("first"), client.get("slow", at_least=future_version), client.put("quick", "x")]
        first, slow, quick = map(asyncio.create_task, calls)
        await asyncio.gather(first, quick)
        assert not slow.done()
        for _ in range(2):  # The first write may use a ballot that was prepared with the old value.
            await client.put("slow", "new")
        assert (await slow).text == "new"
    assert b"POST /v1/calls" in relay.from_clients


async def test_transactions_with_a_token_share_requests_and_are_replayed_when_sent_alone(tmp_path: Path) -> None:
    root = "r" * 40
    (tmp_path / "root").write_text(root)
    with (
        ClusterHarness(tmp_path, 1, replicas=1, flags=["--root-token-file", str(tmp_path / "root")]) as cluster,
        Relay(cluster.url("n1")) as relay,
    ):
        async with kvstore.connect(relay.address, token=root, timeout=30) as client:
            await client.put("first", "x")
            keys = [f"counter/{number}" for number in range(40)]
            await asyncio.gather(*(client.txn([kvstore.Incr(key)], idempotency_key=key) for key in keys))
            assert relay.request_count < 20
            assert [await client.txn([kvstore.Incr(key)], idempotency_key=key) for key in keys] == [[1]] * len(keys)


async def test_each_call_has_its_own_access_check(tmp_path: Path) -> None:
    root = "r" * 40
    (tmp_path / "root").write_text(root)
    with ClusterHarness(tmp_path, 1, replicas=1, flags=["--root-token-file", str(tmp_path / "root")]) as cluster:
        with closing(Client(cluster.http_address("n1"))) as plain:
            headers = {"Authorization": f"Bearer {root}", "Content-Type": "application/json"}
            body = json.dumps({"name": "app", "allow": ["write:app/"]}).encode()
            token = plain.call("POST", "/v1/tokens", body, headers).json()["token"]
        async with kvstore.connect(cluster.endpoints, token=token, timeout=30) as client:
            await client.put("app/first", "x")
            calls = [client.put(key, "x") for key in ("app/1", "app/2", "app/3", "other", "app/4")]
            results = await asyncio.gather(*calls, client.get("app/1"), client.incr("app/n"), return_exceptions=True)
            for _ in range(3):
                await client.put("app/secret", "x", content_type="text/plain")
            with pytest.raises(kvstore.NotAllowed):  # It has the same headers as those puts, but also reads.
                await client.getset("app/secret", "y", content_type="text/plain")
    rejected = [isinstance(result, kvstore.NotAllowed) for result in results]
    assert rejected == [False, False, False, True, False, True, True]


@pytest.mark.parametrize(
    "bad",
    [["GET", "/v1/watch"], ["PUT", "/v1/kv/a", {"Content-Type": "a\r\nX: y"}], ["GET", "/v1/kv/a", {"Host": "x"}]],
)
def test_no_call_runs_if_one_is_malformed(clients: dict[str, Client], bad: list[object]) -> None:
    body = json.dumps([["PUT", "/v1/kv/malformed", {}, "eA=="], bad]).encode()
    assert clients["n1"].call("POST", "/v1/calls", body, {"Content-Type": "application/json"}).status == 400
    assert clients["n1"].get("malformed").status == 404


async def test_weak_increments_share_requests_and_count_once_after_a_lost_response(relay: Relay) -> None:
    async with kvstore.connect(relay.address, timeout=30) as client:
        await client.get("weak")
        await asyncio.gather(*(client.incr("weak", consistency="weak") for _ in range(64)))
        assert relay.request_count < 16
        relay.fail_after(is_shared)
        totals = await asyncio.gather(*(client.incr("weak", consistency="weak") for _ in range(64)))
        assert (sorted(totals), relay.failures_left) == ([*range(65, 129)], 0)
