"""Writes that bear an idempotency key, over nodes that misbehave: when they are sent again, and what ends the doubt."""

from __future__ import annotations

from pathlib import Path

import pytest

import kvstore
from kvstore.api.durations import parse_duration
from kvstore.backends.cluster.retries import attempts
from tests.support.scripted_node import (
    UNAVAILABLE,
    UNKNOWN,
    WRITTEN,
    Action,
    Disconnect,
    Respond,
    ScriptedNode,
    case_id,
    problem,
    serve_nodes,
)

TAKES_NO_KEY = problem(400, "bad-parameter", parameter="idempotency")


@pytest.mark.parametrize("deed", [Disconnect(), UNKNOWN], ids=case_id)
async def test_the_same_is_sent_until_there_is_a_verdict(deed: Action) -> None:
    node = ScriptedNode(deed, TAKES_NO_KEY, UNAVAILABLE, WRITTEN)
    async with serve_nodes(node) as urls, kvstore.connect(urls, timeout=30) as client:
        await client.put("k", "v", ttl=60)
    sent = {(one.headers["Idempotency-Key"], one.query["idempotency"], one.query["ttl"]) for one in node.requests}
    assert [terms for _, *terms in sent] == [["auto", "60s"]]


async def test_a_failed_condition_is_a_verdict_and_its_turn_is_handed_on() -> None:
    node = ScriptedNode(Disconnect(), problem(412, "version-mismatch", turn=7), WRITTEN)
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        with pytest.raises(kvstore.VersionMismatch):
            await client.put("k", "v", if_match="1")
        await client.put("k", "v", if_match="2")
    assert [one.headers["KV-Turn"] for one in node.requests] == ["0", "0", "7"]


@pytest.mark.parametrize(
    "later",
    [
        problem(503, "overloaded", headers={"Retry-After": "60"}),
        problem(400, "bad-fence"),
        problem(401, "unauthenticated"),
    ],
    ids=case_id,
)
async def test_no_other_refusal_ends_the_doubt(later: Action) -> None:
    node = ScriptedNode(Disconnect(), later)
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        with pytest.raises(kvstore.OutcomeUnknown) as caught:
            await client.incr("k")
    assert caught.value.idempotency_key == node.requests[0].headers["Idempotency-Key"]


async def test_a_node_that_takes_no_key_gets_plain_writes_once_each(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempts, "KEYLESS_S", 600)
    node = ScriptedNode(TAKES_NO_KEY, WRITTEN, Disconnect(), TAKES_NO_KEY)
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        await client.put("k", "v")
        with pytest.raises(kvstore.OutcomeUnknown) as caught:
            await client.put("k", "v")
        with pytest.raises(kvstore.BadRequest):
            await client.put("k", "v", idempotency_key="mine")
    assert caught.value.idempotency_key is None
    assert [one.query.get("idempotency") for one in node.requests] == ["auto", None, None, "required"]


@pytest.mark.parametrize(
    "last",
    [
        problem(504, "outcome-unknown", "unknown", interrupted=True),
        problem(504, "outcome-unknown", "unknown", {"Idempotent-Replayed": "true"}),
    ],
)
async def test_what_stays_unknown_is_not_asked_again(last: Action) -> None:
    node = ScriptedNode(Disconnect(), last)
    async with serve_nodes(node) as urls, kvstore.connect(urls, timeout=30) as client:
        with pytest.raises(kvstore.OutcomeUnknown) as caught:
            await client.delete_prefix("p/")
    assert (len(node.requests), caught.value.idempotency_key) == (2, None)


async def test_an_older_node_gets_the_callers_key_of_a_batch_once() -> None:
    node = ScriptedNode(TAKES_NO_KEY, Disconnect())
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        with pytest.raises(kvstore.OutcomeUnknown):
            await client.batch([kvstore.Delete("k")], idempotency_key="mine")
    sent = [(one.query.get("idempotency"), one.headers["Idempotency-Key"]) for one in node.requests]
    assert sent == [("required", "mine"), (None, "mine")]


async def test_a_lock_that_may_be_held_by_a_lost_try_is_not_called_anothers() -> None:
    node = ScriptedNode(Disconnect(), problem(410, "lock-lost"), problem(409, "lock-held"))
    async with serve_nodes(node) as urls, kvstore.connect(urls, timeout=30) as client:
        with pytest.raises(kvstore.OutcomeUnknown):
            await client.lock("l", wait=0).acquire()
    first, given_back, second = (one.headers for one in node.requests)
    assert first["KV-New-Token"] == given_back["KV-Lock-Token"] != second["KV-New-Token"]


async def test_a_repetition_that_is_refused_leaves_the_first_call_unknown() -> None:
    node = ScriptedNode(problem(422, "idempotency-key-reused"), UNAVAILABLE)
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        with pytest.raises(kvstore.BadRequest):
            await client.incr("other", idempotency_key="kv-auto-1")
        with pytest.raises(kvstore.OutcomeUnknown) as caught:
            await client.incr("k", idempotency_key="kv-auto-1", timeout=0.2)
    assert caught.value.idempotency_key == "kv-auto-1"


async def test_a_write_is_sent_again_with_the_token_that_its_key_belongs_to(tmp_path: Path) -> None:
    def renew(_: object) -> Action:
        file.write_text("n" * 33)
        return Disconnect()

    (file := tmp_path / "token").write_text("o" * 32)
    node = ScriptedNode(renew, WRITTEN)
    async with serve_nodes(node) as urls, kvstore.connect(urls, token_file=file, timeout=30) as client:
        await client.put("k", "v")
        await client.put("k", "v")
    assert [one.headers["Authorization"][-1] for one in node.requests] == ["o", "o", "n"]


async def test_a_batch_runs_once_and_so_has_all_of_its_time() -> None:
    node = ScriptedNode(Respond(200, {"results": [UNAVAILABLE.body]}, {"KV-Receipt": "n=3"}))
    async with serve_nodes(node) as urls, kvstore.connect(urls, timeout=60) as client:
        await client.batch([kvstore.Delete("k")])
    assert parse_duration(node.requests[0].query["timeout"]) > 45


async def test_a_weak_write_bears_none() -> None:
    node = ScriptedNode(WRITTEN)
    async with serve_nodes(node) as urls, kvstore.connect(urls, consistency="weak") as client:
        await client.put("k", "v")
    assert "Idempotency-Key" not in node.requests[0].headers
