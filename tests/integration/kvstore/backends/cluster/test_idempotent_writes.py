"""Tests when a write with an idempotency key is retried, and which responses settle its unknown outcome."""

import time
from pathlib import Path

import pytest

import kvstore
from kvstore.api.parsers.durations import parse_duration
from kvstore.backends.cluster.pool import keyless_writes
from tests.support.scripted_node import (
    UNAVAILABLE,
    UNKNOWN,
    WRITTEN,
    Action,
    Disconnect,
    Respond,
    ScriptedNode,
    StaySilent,
    case_id,
    problem,
    serve_nodes,
)

KEY_REJECTED = problem(400, "bad-parameter", parameter="idempotency")
"""The response of a node that rejects the idempotency key, for example because it cannot store its record."""


@pytest.mark.parametrize("action", [Disconnect(), UNKNOWN], ids=case_id)
async def test_write_is_retried_with_the_same_key_until_its_outcome_is_known(action: Action) -> None:
    node = ScriptedNode(action, KEY_REJECTED, UNAVAILABLE, WRITTEN)
    async with serve_nodes(node) as urls, kvstore.connect(urls, timeout=30) as client:
        await client.put("k", "v", ttl=60)
    sent = {
        (request.headers["Idempotency-Key"], request.query["idempotency"], request.query["ttl"])
        for request in node.requests
    }
    assert [parameters for _, *parameters in sent] == [["auto", "60s"]]


@pytest.mark.extended
async def test_write_on_the_fast_path_is_retried_in_time_if_its_node_stays_silent() -> None:
    with_clock = Respond(200, WRITTEN.body, {"KV-Time": str(time.time_ns() // 1_000_000)})
    node = ScriptedNode(with_clock, StaySilent(), with_clock)
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        await client.put("k", "tells the client the time of the cluster")
        await client.put("k", "v")
    _, unanswered, retry = node.requests
    assert unanswered.query["idempotency"] == "logged"
    assert unanswered.headers["Idempotency-Key"] == retry.headers["Idempotency-Key"]


async def test_failed_condition_is_final_and_its_queue_ticket_is_sent_with_the_next_write() -> None:
    node = ScriptedNode(Disconnect(), problem(412, "version-mismatch", turn=7), WRITTEN)
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        with pytest.raises(kvstore.VersionMismatch):
            await client.put("k", "v", if_match="1")
        await client.put("k", "v", if_match="2")
    assert [request.headers["KV-Turn"] for request in node.requests] == ["0", "0", "7"]


@pytest.mark.parametrize(
    "rejection",
    [
        problem(503, "overloaded", headers={"Retry-After": "60"}),
        problem(400, "bad-fence"),
        problem(401, "unauthenticated"),
    ],
    ids=case_id,
)
async def test_rejected_retry_leaves_the_outcome_unknown(rejection: Action) -> None:
    node = ScriptedNode(Disconnect(), rejection)
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        with pytest.raises(kvstore.OutcomeUnknown) as caught:
            await client.incr("k")
    assert caught.value.idempotency_key == node.requests[0].headers["Idempotency-Key"]


async def test_node_that_rejects_generated_keys_gets_each_write_once_without_a_key(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(keyless_writes, "KEYLESS_S", 600)
    node = ScriptedNode(KEY_REJECTED, WRITTEN, Disconnect(), KEY_REJECTED)
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        await client.put("k", "v")
        with pytest.raises(kvstore.OutcomeUnknown) as caught:
            await client.put("k", "v")
        with pytest.raises(kvstore.BadRequest):
            await client.put("k", "v", idempotency_key="mine")
    assert caught.value.idempotency_key is None
    assert [request.query.get("idempotency") for request in node.requests] == ["auto", None, None, "required"]


@pytest.mark.parametrize(
    "last",
    [
        problem(504, "outcome-unknown", "unknown", interrupted=True),
        problem(504, "outcome-unknown", "unknown", {"Idempotent-Replayed": "true"}),
    ],
)
async def test_permanently_unknown_outcome_is_not_retried(last: Action) -> None:
    node = ScriptedNode(Disconnect(), last)
    async with serve_nodes(node) as urls, kvstore.connect(urls, timeout=30) as client:
        with pytest.raises(kvstore.OutcomeUnknown) as caught:
            await client.delete_prefix("p/")
    assert (len(node.requests), caught.value.idempotency_key) == (2, None)


async def test_batch_is_sent_only_once_more_after_the_callers_key_is_rejected() -> None:
    node = ScriptedNode(KEY_REJECTED, Disconnect())
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        with pytest.raises(kvstore.OutcomeUnknown):
            await client.batch([kvstore.Delete("k")], idempotency_key="mine")
    sent = [(request.query.get("idempotency"), request.headers["Idempotency-Key"]) for request in node.requests]
    assert sent == [("required", "mine"), (None, "mine")]


async def test_lock_held_after_a_lost_acquire_response_is_an_unknown_outcome() -> None:
    node = ScriptedNode(Disconnect(), problem(410, "lock-lost"), problem(409, "lock-held"))
    async with serve_nodes(node) as urls, kvstore.connect(urls, timeout=30) as client:
        with pytest.raises(kvstore.OutcomeUnknown):
            await client.lock("l", wait=0).acquire()
    first, release, second = (request.headers for request in node.requests)
    assert first["KV-New-Token"] == release["KV-Lock-Token"] != second["KV-New-Token"]


async def test_rejected_manual_retry_leaves_the_outcome_of_the_first_call_unknown() -> None:
    node = ScriptedNode(problem(422, "idempotency-key-reused"), UNAVAILABLE)
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        with pytest.raises(kvstore.BadRequest):
            await client.incr("other", idempotency_key="kv-auto-1")
        with pytest.raises(kvstore.OutcomeUnknown) as caught:
            await client.incr("k", idempotency_key="kv-auto-1", timeout=0.2)
    assert caught.value.idempotency_key == "kv-auto-1"


async def test_retry_uses_the_access_token_of_the_first_attempt(tmp_path: Path) -> None:
    def rotate_token(_: object) -> Action:
        file.write_text("n" * 33)
        return Disconnect()

    (file := tmp_path / "token").write_text("o" * 32)
    node = ScriptedNode(rotate_token, WRITTEN)
    async with serve_nodes(node) as urls, kvstore.connect(urls, token_file=file, timeout=30) as client:
        await client.put("k", "v")
        await client.put("k", "v")
    assert [request.headers["Authorization"][-1] for request in node.requests] == ["o", "o", "n"]


@pytest.mark.parametrize("is_in_doubt", [False, True])
async def test_rejected_write_switches_to_a_new_secret_unless_it_may_be_applied(tmp_path: Path, is_in_doubt) -> None:
    def rotate_token(_: object) -> Action:
        file.write_text("n" * 33)
        return problem(401, "unauthenticated")

    (file := tmp_path / "token").write_text("o" * 32)
    node = ScriptedNode(*[Disconnect()] * is_in_doubt, rotate_token, WRITTEN)
    async with serve_nodes(node) as urls, kvstore.connect(urls, token_file=file, timeout=30) as client:
        if is_in_doubt:
            with pytest.raises(kvstore.OutcomeUnknown, match="retry only if applying it twice"):
                await client.put("k", "v")
        else:
            await client.put("k", "v")
    assert [request.headers["Authorization"][-1] for request in node.requests] == ["o", "o" if is_in_doubt else "n"]


async def test_generated_key_belongs_to_the_secret_to_which_its_write_has_switched(tmp_path: Path) -> None:
    def rotate_token(_: object) -> Action:
        file.write_text("n" * 33)
        return problem(401, "unauthenticated")

    (file := tmp_path / "token").write_text("o" * 32)
    node = ScriptedNode(rotate_token, WRITTEN)
    async with serve_nodes(node) as urls, kvstore.connect(urls, token_file=file, timeout=30) as client:
        await client.put("k", "v")
        of_old_secret, of_new_secret = (request.headers["Idempotency-Key"] for request in node.requests)
        with pytest.raises(kvstore.OutcomeUnknown, match="retry was refused"):
            await client.put("k", "v", idempotency_key=of_old_secret)
        await client.put("k", "v", idempotency_key=of_new_secret)
    assert [request.headers["Idempotency-Key"] for request in node.requests[2:]] == [of_new_secret]


@pytest.mark.parametrize("method", ["get", "watch", "mirror"])
async def test_rejected_read_is_repeated_once_for_a_new_secret(tmp_path: Path, method: str) -> None:
    def rotate_token(_: object) -> Action:
        file.write_text("n" * 33)
        return problem(429, "too-many-attempts")

    (file := tmp_path / "token").write_text("o" * 32)
    node = ScriptedNode(rotate_token)
    async with serve_nodes(node) as urls, kvstore.connect(urls, token_file=file, timeout=30) as client:
        with pytest.raises(kvstore.NotAllowed):
            await getattr(client, method)("k")
    assert [request.headers["Authorization"][-1] for request in node.requests] == ["o", "n"]


async def test_first_attempt_of_a_batch_gets_most_of_the_deadline() -> None:
    node = ScriptedNode(Respond(200, {"results": [UNAVAILABLE.body]}, {"KV-Receipt": "n=3"}))
    async with serve_nodes(node) as urls, kvstore.connect(urls, timeout=60) as client:
        await client.batch([kvstore.Delete("k")])
    assert parse_duration(node.requests[0].query["timeout"]) > 45


async def test_weak_write_has_no_idempotency_key() -> None:
    node = ScriptedNode(WRITTEN)
    async with serve_nodes(node) as urls, kvstore.connect(urls, consistency="weak") as client:
        await client.put("k", "v")
    assert "Idempotency-Key" not in node.requests[0].headers
