"""Tests of weak and eventual increments and appends: their responses, retries and batches."""

import asyncio
import json
from pathlib import Path

import pytest

import kvstore
from kvstore.cluster.commands.retries import change_ids
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.sessions import SessionVersions
from tests.integration.kvstore.server.http.batch_requests import post_batch
from tests.integration.kvstore.server.http.in_process_node import HttpNode, StartNode
from tests.integration.kvstore.server.http.probes import in_flight, wait_until
from tests.integration.kvstore.server.http.test_access import ROOT, bearer, create_token

INCR = "/v1/incr/n?consistency=weak"
READ = "/v1/kv/n?consistency=weak"


@pytest.fixture
def cut_off_node(node_without_quorum: HttpNode) -> HttpNode:
    """Return a node that serves weak requests without its peers, as it does after a restart on its own data."""
    node_without_quorum.cluster.health.trusts_own_data = True
    node_without_quorum.cluster.health.awaits_first_check = False
    node_without_quorum.cluster.policies._saved = b""  # Such a node has a copy of the policy table.
    return node_without_quorum


def retry(node: HttpNode, change_id: str, after_ms: int = 0, host: str = "127.0.0.1") -> str:
    return f"{INCR}&change_id={change_id}&retry_after_ms={after_ms}&retry_at={host}:{node.port}"


async def test_changes_need_no_quorum_and_reads_return_an_estimate(cut_off_node: HttpNode) -> None:
    node, session = cut_off_node, {"KV-Session": "new"}
    for total in (2, 4, 6):  # The later requests bypass aiohttp's parser.
        added = await node.request("POST", f"{INCR}&by=2")
        assert added.json.items() >= {"value": total, "consistency": "weak", "acks": 1, "replicas": 3}.items()
        assert 'consistency=weak, n=3, needed=1, acks=1, replicas="n1"' in added.headers["KV-Receipt"]
    appended = await node.request("POST", "/v1/append/log?consistency=eventual", data=b"ab", headers=session)
    assert (appended.json["size"], appended.json["consistency"]) == (2, "eventual")
    read = await node.request("GET", f"{READ}&newer-than=7fffffffffffffff", headers=session | {"If-None-Match": "*"})
    assert (read.status, read.body) == (200, b"6")
    assert "estimate=1" in read.headers["KV-Receipt"]
    assert not SessionVersions(read.headers["KV-Session"]).reserve(b"n")
    assert not SessionVersions(appended.headers["KV-Session"]).reserve(b"log")


async def test_session_of_the_python_client_does_not_record_an_estimate(cut_off_node: HttpNode) -> None:
    async with kvstore.connect_async(f"http://127.0.0.1:{cut_off_node.port}") as client:
        session = client.session()
        await session.incr("n", consistency="weak")
        assert (await session.get("n", consistency="weak")).value == b"1"
        assert not SessionVersions(session.header).reserve(b"n")


async def test_session_writes_nothing_before_its_waiting_change(cut_off_node: HttpNode) -> None:
    async with kvstore.connect_async(f"http://127.0.0.1:{cut_off_node.port}", timeout=0.3) as client:
        session = client.session(consistency="weak")
        assert [await session.incr("n", consistency="weak", timeout=30) for _ in range(2)] == [1, 2]
        reader = client.session(consistency="weak")
        await reader.get("n", timeout=30)
        for caller in (session, client.session(session.header, consistency="weak"), reader):
            with pytest.raises(kvstore.QuorumUnavailable, match="n1 has not delivered"):
                await caller.put("n", "0")
        await session.put("other", "0", timeout=30)
    assert cut_off_node.cluster.outbox.store.last_number == 1, "the increments of a session add up too"


async def test_waiting_append_satisfies_at_least_at_its_node(cut_off_node: HttpNode) -> None:
    async with kvstore.connect_async(f"http://127.0.0.1:{cut_off_node.port}", consistency="weak", timeout=30) as client:
        written = await client.append("log", "a", consistency="weak")
        (in_batch,) = await client.batch([kvstore.Append("log", "b")], consistency="weak")
        estimate = await client.get("log")
        for result in (written, in_batch, estimate):
            assert result.receipt.estimate
            assert [(await client.get("log", at_least=each)).text for each in (result, result.version)] == ["ab"] * 2


async def test_full_outbox_fails_the_weak_readiness_check(cut_off_node: HttpNode) -> None:
    node, append = cut_off_node, "/v1/append/log?consistency=weak"
    node.cluster.outbox.store.bytes_max = 10_000
    assert (await node.request("POST", append, data=bytes(6_000))).status == 200
    assert "outbox" not in str((await node.request("GET", "/readyz/weak")).json)
    rejected = await node.request("POST", append, data=bytes(6_000))
    assert (rejected.status, rejected.json["outcome"], rejected.json["outbox_full"]) == (503, "not-applied", True)
    checked = await node.request("GET", "/readyz/weak")
    assert checked.status == 503
    assert any(reason.startswith("outbox full") for reason in checked.json["reasons"])


async def test_invalid_changes_are_not_applied(node_of_three: HttpNode) -> None:
    node = node_of_three
    await node.request("PUT", "/v1/kv/text?w=all", data=b"x")
    for path, headers, code in [
        *((f"{INCR}&{query}", {}, "needs-strong") for query in ("min=0", "max=9", "w=2")),
        *((INCR, header, "needs-strong") for header in ({"If-None-Match": "*"}, {"KV-Fence": "lock=1"})),
        (f"{INCR}&idempotency=auto", {"Idempotency-Key": "generated"}, "bad-parameter"),
        *(
            (f"{INCR}&change_id={rest}", {}, "bad-parameter")
            for rest in ("", "a" * 65, "a&change_id=b", "a&retry_at=b")
        ),
        ("/v1/incr/n?by=1&change_id=a", {}, "bad-parameter"),
        ("/v1/incr/text?consistency=weak", {}, "not-a-number"),
    ]:
        problem = (await node.request("POST", path, headers=headers)).json
        assert (problem["code"], problem["outcome"]) == (code, "not-applied"), path
    assert (await node.request("GET", READ)).status == 404


async def test_attempts_with_the_same_id_count_once(node: HttpNode) -> None:
    first = f"{INCR}&change_id=a"
    node.pause_commits()
    running = asyncio.gather(*(node.request("POST", first) for _ in range(2)))
    await wait_until(lambda: in_flight(node) == 2)
    node.resume()
    responses = [*await running, await node.request("POST", retry(node, "a", 50_000, "proxy"))]
    assert len({response.body for response in responses}) == 1
    assert sum("Idempotent-Replayed" in response.headers for response in responses) == 2
    assert (await node.request("GET", READ)).body == b"1"
    other_key = await node.request("POST", "/v1/incr/other?consistency=weak&change_id=a&by=5")
    assert other_key.json["value"] == 5


async def test_retry_with_a_new_id_is_applied_only_if_no_attempt_can_have_been_stored(node: HttpNode) -> None:
    await asyncio.sleep(change_ids.TRANSIT_S)  # The node cannot vouch for the time before it started.
    for path in (retry(node, "a", host="proxy"), retry(node, "a", after_ms=3_600_000)):
        refused = await node.request("POST", path)
        assert (refused.status, refused.json["outcome"]) == (504, "unknown")
    for path in (retry(node, "a"), f"{INCR}&change_id=a"):  # The first attempt arrives late.
        assert (await node.request("POST", path)).json["value"] == 1
    for number in range(change_ids.IDS_MAX + 1):
        node.cluster.pipeline.retries.change_ids.add(number)
    assert (await node.request("POST", retry(node, "a", after_ms=50_000))).status == 504
    assert (await node.request("GET", READ)).body == b"1"


async def test_rejected_retry_has_an_unknown_outcome(node: HttpNode) -> None:
    rejected = await node.request("POST", retry(node, "a"), headers={"Accept": "text/html"})
    assert (rejected.status, rejected.json["outcome"]) == (406, "unknown")


async def test_changes_work_in_a_shared_request(cut_off_node: HttpNode) -> None:
    calls = [["POST", f"{INCR}&change_id={change_id}"] for change_id in "aba"]
    async with cut_off_node.session.post(f"http://127.0.0.1:{cut_off_node.port}/v1/calls", json=calls) as sent:
        assert [json.loads(line)[1] async for line in sent.content] == [200] * 3
    assert (await cut_off_node.request("GET", READ)).body == b"2"


@pytest.mark.parametrize(
    ("query", "acks", "bounded"), [("", 2, "out-of-range"), ("?consistency=weak", 1, "needs-strong")]
)
async def test_batch_runs_changes_in_order_and_is_strong_unless_it_names_a_level(
    start_node: StartNode, query: str, acks: int, bounded: str
) -> None:
    node = await start_node(members=3, running=2, consistency=Level.WEAK)
    operations = [
        {"op": "incr", "key": "n", "by": 4},
        {"op": "append", "key": "n", "value": "2"},
        {"op": "incr", "key": "n", "max": 0},
        {"op": "put", "key": "n", "value": "0", "by": 1},
        {"op": "get", "key": "n"},
    ]
    added, appended, refused, invalid, read = (await post_batch(node, *operations, query=query)).json["results"]
    assert (added["value"], added["acks"], appended["size"], read["value"]) == (4, acks, 2, "42")
    assert (refused["code"], invalid["parameter"]) == (bounded, "by")


async def test_batch_checks_and_audits_each_change(start_node: StartNode, tmp_path: Path) -> None:
    (tmp_path / "root").write_text(ROOT)
    node = await start_node(root_token_file=tmp_path / "root", audit_log=tmp_path / "audit")
    body = {"operations": [{"op": "incr", "key": "n"}, {"op": "append", "key": "n", "value": "1"}]}
    headers = bearer(await create_token(node, "write"))
    await node.request("POST", "/v1/batch?consistency=weak", json=body, headers=headers)
    await wait_until(lambda: "APPEND" in (tmp_path / "audit").read_text())
    lines = map(json.loads, (tmp_path / "audit").read_text().splitlines()[-2:])
    assert [(line["method"], line["status"]) for line in lines] == [("INCR", 403), ("APPEND", 200)]


@pytest.mark.parametrize("level", ["weak", "eventual"])
async def test_cut_off_node_lists_counts_and_deletes_its_waiting_changes(cut_off_node: HttpNode, level: str) -> None:
    async with kvstore.connect_async(f"http://127.0.0.1:{cut_off_node.port}", consistency=level) as client:
        for key in ("cart/a", "cart/b", "cart/b", "cart/c", "other"):
            await client.incr(key, consistency=level)
        await client.batch([kvstore.Incr("cart/c"), kvstore.Delete("cart/c")], consistency=level)
        listed = {entry.key: entry.value async for entry in client.list("cart/", values=True)}
        assert listed == {"cart/a": b"1", "cart/b": b"2"}
        assert await client.delete_prefix("cart/") == 2
        assert await client.count() == 1
        assert await client.get("cart/b") is None


async def test_session_deletes_its_waiting_change_at_a_cut_off_node(cut_off_node: HttpNode) -> None:
    async with kvstore.connect_async(f"http://127.0.0.1:{cut_off_node.port}") as client:
        session = client.session(consistency="weak")
        await session.incr("n", 5, consistency="weak")
        await session.delete("n")
        assert await session.get("n") is None
        assert await session.incr("n", consistency="weak") == 1
