"""Tests of /v1/votes and /v1/elections."""

import asyncio
import json
from typing import Any

import pytest

from kvstore.cluster.model.requests import Unknown
from kvstore.server.http.handlers.leases.locks import rfc3339
from tests.integration.kvstore.server.http.in_process_node import HttpNode, HttpResponse

JSON = {"Content-Type": "application/json"}


async def propose(node: HttpNode, candidate: str, name: str = "v", **body: Any) -> HttpResponse:
    return await node.request("POST", f"/v1/votes/{name}", json={"candidate": candidate} | body)


async def test_first_proposal_decides_the_vote_permanently(node: HttpNode) -> None:
    undecided = await node.request("GET", "/v1/votes/v")
    assert (undecided.status, undecided.json["code"], undecided.json["outcome"]) == (404, "not-found", "none")
    before = rfc3339(node.cluster.ballots.now_ms() - 10)
    first = await propose(node, "a", value={"port": 7001, "hosts": ["x", None]})
    assert before <= first.json["decided_at"] <= rfc3339(node.cluster.ballots.now_ms() + 10)
    assert first.status == 201
    assert first.json == {
        "name": "v", "winner": "a", "candidate": "a", "value": {"port": 7001, "hosts": ["x", None]},
        "decided_at": first.json["decided_at"],
    }  # fmt: skip
    second = await propose(node, "b", value=2)
    shown = await node.request("GET", "/v1/votes/v")
    assert [(response.status, response.json) for response in (second, shown)] == [(200, first.json)] * 2
    assert shown.headers["Cache-Control"] == "no-store"
    assert (await node.request("HEAD", "/v1/votes/v")).status == 200
    assert (await propose(node, "b", name="another")).json["value"] is None


async def test_exactly_one_of_many_concurrent_proposals_wins(node: HttpNode) -> None:
    responses = await asyncio.gather(*(propose(node, f"c{i}", value=i) for i in range(20)))
    assert sorted(response.status for response in responses) == [200] * 19 + [201]
    assert len({json.dumps(response.json) for response in responses}) == 1


@pytest.mark.parametrize("text", ["12345678901234567890123", "0.1000", '[1, {"a":  "\\u00e9"}]', '""', "false", "null"])
async def test_json_value_of_a_proposal_is_returned_byte_for_byte(node: HttpNode, text: str) -> None:
    body = b'{"candidate": "a", "value": ' + text.encode() + b"}"
    response = await node.request("POST", "/v1/votes/v", data=body, headers=JSON)
    assert response.status == 201
    assert b'"value":' + text.encode() + b"," in response.body


@pytest.mark.parametrize(
    ("body", "status", "code"),
    [
        (b"{}", 400, "bad-json"),
        (b'{"candidate": 1}', 400, "bad-json"),
        (b'{"candidate": "a", "valeu": 1}', 400, "bad-json"),
        (b'{"candidate": "a", "candidate": "b"}', 400, "bad-json"),
        (b'{"candidate": "a", "value": {"x": 1, "x": 2}}', 400, "bad-json"),
        (b'{"candidate": "a", "value": NaN}', 400, "bad-json"),
        (b'{"candidate": "a", "value": -Infinity}', 400, "bad-json"),
        (b'{"candidate": "a", "value": 1e999}', 400, "bad-json"),
        (b'{"candidate": "a", "value": 01}', 400, "bad-json"),
        (b'{"candidate": "a", "value": "\\ud800"}', 400, "bad-json"),
        (b'{"candidate": "a", "value": "\xff"}', 400, "bad-json"),
        (b'{"candidate": "a", "value": ' + b"[" * 32_000 + b"]" * 32_000 + b"}", 400, "bad-json"),
        (b'{"candidate": "a", "value": }', 400, "bad-json"),
        (b'{"candidate": ""}', 400, "bad-parameter"),
        (b'{"candidate": "' + b"x" * 257 + b'"}', 400, "bad-parameter"),
        (b'{"candidate": "a\\u0000b"}', 400, "bad-parameter"),
        (b'{"candidate": "a", "value": "' + b"x" * 65_535 + b'"}', 413, "too-large"),
        (b'{"candidate": "a", "value": "' + b"x" * 70_000 + b'"}', 413, "too-large"),
    ],
)
async def test_invalid_proposal_is_rejected(node: HttpNode, body: bytes, status: int, code: str) -> None:
    response = await node.request("POST", "/v1/votes/v", data=body, headers=JSON)
    assert (response.status, response.json["code"], response.json["outcome"]) == (status, code, "not-applied")
    assert node.locks.calls == []


async def test_proposal_value_of_64_kib_is_accepted(node: HttpNode) -> None:
    assert (await propose(node, "a", value="x" * 65_534)).status == 201


async def test_proposal_with_an_unknown_outcome_can_be_retried(node: HttpNode) -> None:
    node.locks.next_outcome = Unknown(2, 1, ("n1",), None)
    response = await propose(node, "a")
    assert (response.status, response.json["code"], response.json["outcome"]) == (504, "outcome-unknown", "unknown")
    assert "It is safe to propose again" in response.json["detail"]
    assert (await propose(node, "a")).status == 201


def test_timestamps_use_rfc_3339_with_milliseconds() -> None:
    assert rfc3339(0) == "1970-01-01T00:00:00.000Z"
    assert rfc3339(1_760_000_012_345) == "2025-10-09T08:53:32.345Z"
    assert rfc3339(1_760_000_012_007) == "2025-10-09T08:53:32.007Z"


async def campaign(node: HttpNode, candidate: str, **body: Any) -> HttpResponse:
    return await node.request("POST", "/v1/elections/e", json={"candidate": candidate} | body)


async def test_leader_stays_elected_until_it_resigns(node: HttpNode) -> None:
    assert (await node.request("GET", "/v1/elections/e")).json["code"] == "not-held"
    elected = await campaign(node, "a", ttl="30s")
    token = elected.json["token"]
    term = elected.json["term"]
    assert elected.status == 201
    assert elected.json == {"name": "e", "leader": "a", "term": term, "token": token, "ttl": "30s"}
    rejected = await campaign(node, "b")
    assert (rejected.status, rejected.json["code"], rejected.json["holder"]) == (409, "lock-held", "a")
    following = asyncio.create_task(campaign(node, "b", wait="10s"))
    await node.wait_for_lock_waiters("e", 1)
    shown = (await node.request("GET", "/v1/elections/e")).json
    assert 29 < shown.pop("expires_in") < 31
    assert shown == {"name": "e", "leader": "a", "term": term, "lease": "30s", "candidates": 1}
    renewed = await node.request("PUT", "/v1/elections/e", json={"token": token})
    assert (renewed.status, renewed.json) == (200, {"name": "e", "leader": "a", "term": term, "ttl": "30s"})
    resigned = await node.request("DELETE", "/v1/elections/e", headers={"KV-Lock-Token": token})
    assert (resigned.status, resigned.json) == (200, {"name": "e", "term": term})
    assert (await following).json["term"] > term
    for gone in (await node.request("PUT", "/v1/elections/e", json={"token": token}),
                 await node.request("DELETE", "/v1/elections/e", headers={"KV-Lock-Token": token})):  # fmt: skip
        assert (gone.status, gone.json["code"]) == (410, "lock-lost")


async def test_election_errors_do_not_speak_of_a_lock(node: HttpNode) -> None:
    errors = [await node.request("GET", "/v1/elections/e")]
    token = (await campaign(node, "a")).json["token"]
    errors.append(await campaign(node, "b"))
    node.locks.every_outcome = Unknown(1, 0, (), None)
    errors.append(await campaign(node, "b"))
    errors.append(await node.request("DELETE", "/v1/elections/e", headers={"KV-Lock-Token": token}))
    node.locks.every_outcome = None
    await node.request("DELETE", "/v1/elections/e", headers={"KV-Lock-Token": token})
    errors.append(await node.request("PUT", "/v1/elections/e", json={"token": token}))
    codes = ["not-held", "lock-held", "outcome-unknown", "outcome-unknown", "lock-lost"]
    assert [error.json["code"] for error in errors] == codes
    assert [error.json["detail"] for error in errors if "lock" in error.json["detail"].lower()] == []


async def test_election_is_the_lock_with_the_same_name(node: HttpNode) -> None:
    elected = (await campaign(node, "a")).json
    shown = (await node.request("GET", "/v1/locks/e")).json
    assert (shown["holder"], shown["fence"]) == ("a", elected["term"])
    released = await node.request("DELETE", "/v1/locks/e", headers={"KV-Lock-Token": elected["token"]})
    assert released.json == {"name": "e", "fence": elected["term"]}


async def test_semaphore_holder_is_not_a_leader(node: HttpNode) -> None:
    await node.request("POST", "/v1/locks/e", json={"owner": "a", "permits": 3})
    shown = await node.request("GET", "/v1/elections/e")
    assert (shown.status, shown.json["code"], shown.json["permits"]) == (404, "not-held", 3)
    assert (await campaign(node, "b")).json["code"] == "lock-held"


@pytest.mark.parametrize("body", [{"owner": "a"}, {"candidate": "a", "permits": 1}, {"candidate": "a", "ttl": "2h"},
                                  {"candidate": "a", "wait": "11m"}, {"candidate": "x" * 257}])  # fmt: skip
async def test_invalid_campaign_is_rejected(node: HttpNode, body: Any) -> None:
    assert (await node.request("POST", "/v1/elections/e", json=body)).status == 400
    assert node.locks.calls == []
