"""The routes that change the members: what they take and answer. What they do:
tests/e2e/cluster/test_membership_changes.py."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from kvstore.cluster.membership import steps
from kvstore.cluster.rebalancing.outcomes import ChangeRefused, ChangeUnavailable, ChangeUnknown
from tests.integration.kvstore.server.http.conftest import Node

JSON = {"Content-Type": "application/json"}


async def test_what_is_sent_is_what_the_node_is_asked(node: Node) -> None:
    for route, body, asked in [
        ("replace", {"old": "n3", "new": "n4"}, ("stage", steps.Replace("n3", "n4"))),
        ("address", {"name": "n2", "address": "[0::1]:7"}, ("stage", steps.SetAddress("n2", "::1", 7))),
        ("zone", {"name": "n2", "zone": ""}, ("stage", steps.SetZone("n2", ""))),
        ("balance", None, ("stage", steps.Balance())),
        ("commit", None, ("commit", None)),
        ("commit", {"plan_id": "p"}, ("commit", "p")),
        ("abort", {}, ("abort",)),
        ("recover", None, ("recover", False, None)),
        ("recover", {"accept_data_loss": True, "loss_id": "l"}, ("recover", True, "l")),
    ]:
        answer = await node.ask("POST", f"/v1/cluster/{route}", json=body)
        assert (answer.status, node.backend.admin.seen.pop()) == (200, asked)


async def test_what_cannot_be_meant_reaches_no_member(node: Node) -> None:
    for route, body, code in [
        ("join", "", "bad-json"),
        ("join", '{"name": "N4"}', "bad-parameter"),
        ("leave", '{"name": "n1", "name": "n2"}', "bad-json"),
        ("replace", '{"old": "n1", "new": ""}', "bad-parameter"),
        ("address", '{"name": "n1", "address": "db1"}', "bad-parameter"),
        ("address", '{"name": "n1", "address": "0.0.0.0:7101"}', "bad-parameter"),
        ("zone", '{"name": "n1", "zone": "a b"}', "bad-parameter"),
        ("replicas", '{"replicas": 0}', "bad-parameter"),
        ("replicas", '{"replicas": 10}', "bad-parameter"),
        ("replicas", '{"replicas": true}', "bad-json"),
        ("commit", '{"plan_id": ""}', "bad-parameter"),
        ("commit", '{"plan": "p"}', "bad-json"),
        ("recover", '{"accept_data_loss": "false"}', "bad-json"),
        ("recover?accept_data_loss=true", "", "bad-parameter"),
    ]:
        answer = await node.ask("POST", f"/v1/cluster/{route}", data=body, headers=JSON)
        assert (answer.status, answer.json["code"], answer.json["outcome"]) == (400, code, "not-applied"), body
    assert (await node.ask("POST", "/v1/cluster/leave", data='{"name": "n1"}')).status == 415
    assert (await node.ask("POST", "/v1/cluster/commit", headers={"Origin": "http://else.example"})).status == 403
    assert node.backend.admin.seen == []


async def test_a_failure_says_whether_anything_may_have_changed(node: Node) -> None:
    for method, route, error, told in [
        ("POST", "commit", ChangeRefused, (409, "change-refused", "not-applied")),
        ("POST", "commit", ChangeUnavailable, (503, "quorum-unavailable", "not-applied")),
        ("POST", "commit", ChangeUnknown, (504, "outcome-unknown", "unknown")),
        ("GET", "plan", ChangeUnknown, (504, "timeout", "none")),
    ]:
        node.backend.admin.outcome = error("Why.")
        answer = await node.ask(method, f"/v1/cluster/{route}")
        assert (answer.status, answer.json["code"], answer.json["outcome"]) == told


@pytest.mark.parametrize(("method", "path"), [("PUT", "/v1/kv/k"), ("POST", "/v1/batch")])
async def test_a_majority_is_that_of_the_moment_when_the_body_is_here(node: Node, method: str, path: str) -> None:
    three = node.view.topology
    node.view.topology = replace(three, epoch=1, replicas=1)

    async def late_body() -> AsyncIterator[bytes]:
        node.view.topology = three
        yield b'{"operations": [{"op": "put", "key": "k", "value": "v"}]}'

    answer = await node.ask(method, path, data=late_body(), headers=JSON, expect100=True)

    assert (answer.status, node.backend.seen[0].needed) == (200, 2)
