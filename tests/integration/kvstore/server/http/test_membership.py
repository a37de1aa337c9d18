"""Tests of the requests and responses of the membership routes.

tests/e2e/cluster/test_membership_changes.py tests the changes themselves.
"""

from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from kvstore.cluster.membership import steps
from kvstore.cluster.rebalancing.outcomes import ChangePlan, ChangeRefused, ChangeUnavailable, ChangeUnknown
from tests.integration.kvstore.server.http.fault_injector import FaultInjector
from tests.integration.kvstore.server.http.in_process_node import HttpNode

JSON = {"Content-Type": "application/json"}


@pytest.fixture
def admin(node: HttpNode, monkeypatch: pytest.MonkeyPatch) -> FaultInjector:
    """Wrap the node's membership service, to record its calls and inject their outcomes."""
    monkeypatch.setattr(node.operations, "admin", FaultInjector(node.cluster.admin))
    return node.operations.admin


async def test_request_body_is_passed_to_the_membership_service(node: HttpNode, admin: FaultInjector) -> None:
    admin.every_outcome = ChangePlan("p", 4, (), 3, 3)
    for route, body, expected_call in [
        ("replace", {"old": "n3", "new": "n4"}, ("stage", steps.Replace("n3", "n4"))),
        ("address", {"name": "n2", "address": "[0::1]:7"}, ("stage", steps.SetAddress("n2", "::1", 7))),
        ("zone", {"name": "n2", "zone": ""}, ("stage", steps.SetZone("n2", ""))),
        ("balance", None, ("stage", steps.Balance())),
        ("commit", None, ("commit", None)),
        ("commit", {"plan_id": "p"}, ("commit", "p")),
        ("abort", {}, ("abort",)),
        ("recover", None, ("recover", False, None, False)),
        ("recover", {"accept_data_loss": True, "loss_id": "l"}, ("recover", True, "l", False)),
        ("recover", {"keep_tokens": True}, ("recover", False, None, True)),
    ]:
        response = await node.request("POST", f"/v1/cluster/{route}", json=body)
        assert (response.status, admin.calls.pop()) == (200, expected_call)


async def test_invalid_request_does_not_reach_the_membership_service(node: HttpNode, admin: FaultInjector) -> None:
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
        response = await node.request("POST", f"/v1/cluster/{route}", data=body, headers=JSON)
        assert (response.status, response.json["code"], response.json["outcome"]) == (400, code, "not-applied"), body
    assert (await node.request("POST", "/v1/cluster/leave", data='{"name": "n1"}')).status == 415
    assert (await node.request("POST", "/v1/cluster/commit", headers={"Origin": "http://else.example"})).status == 403
    assert admin.calls == []


async def test_failure_reports_whether_anything_may_have_changed(node: HttpNode, admin: FaultInjector) -> None:
    for method, route, error, expected in [
        ("POST", "commit", ChangeRefused, (409, "change-refused", "not-applied")),
        ("POST", "commit", ChangeUnavailable, (503, "quorum-unavailable", "not-applied")),
        ("POST", "commit", ChangeUnknown, (504, "outcome-unknown", "unknown")),
        ("GET", "plan", ChangeUnknown, (504, "timeout", "none")),
    ]:
        admin.next_outcome = error("The reason.")
        response = await node.request(method, f"/v1/cluster/{route}")
        assert (response.status, response.json["code"], response.json["outcome"]) == expected


@pytest.mark.parametrize(("method", "path"), [("PUT", "/v1/kv/k"), ("POST", "/v1/batch")])
async def test_quorum_size_is_computed_after_the_body_has_arrived(
    node_of_three: HttpNode, monkeypatch: pytest.MonkeyPatch, method: str, path: str
) -> None:
    node = node_of_three
    monkeypatch.setattr(node.view, "topology", replace(node.view.topology, replicas=1))

    async def late_body() -> AsyncIterator[bytes]:
        monkeypatch.undo()
        yield b'{"operations": [{"op": "put", "key": "k", "value": "v"}]}'

    response = await node.request(method, path, data=late_body(), headers=JSON, expect100=True)

    assert (response.status, node.operations.requests[0].needed) == (200, 2)
