"""Tests which requests a node accepts with offline tokens while the two other nodes are stopped."""

import json
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field

import pytest

from kvstore.cluster.model.sessions import SessionVersions
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import Client, HttpResponse
from tests.support.tokens import ROOT_TOKEN, call_with_token

WEAK_PATH = "/v1/kv/app/none?consistency=weak"
JSON = {"Content-Type": "application/json"}
PUT_OPERATION = json.dumps({"operations": [{"op": "put", "key": "app/batched", "value": "1"}]}).encode()
INCR_OPERATION = json.dumps({"operations": [{"op": "incr", "key": "app/batched"}]}).encode()
TOKEN_OPTIONS = {
    "site": {"offline": "24h"},
    "plain": {},
    "brief": {"offline": "4100ms"},
    "expiring": {"offline": "24h", "expires": "4s"},
}


@dataclass
class IsolatedNode:
    """The node n1, whose default level is weak, after its cached token table has expired."""

    cluster: ClusterHarness
    tokens: dict[str, str]
    statuses_since_cut: set[int] = field(default_factory=set)
    """The statuses of the weak reads that were sent with an offline token until the token table expired."""

    def call(
        self, method: str, path: str, body: bytes | None = None, headers: dict | None = None, token: str = "site"
    ) -> HttpResponse:
        with closing(Client(self.cluster.http_address("n1"))) as client:
            return client.call(method, path, body, {"Authorization": f"Bearer {self.tokens[token]}", **(headers or {})})


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IsolatedNode]:
    directory = tmp_path_factory.mktemp("offline")
    (directory / "root").write_text(ROOT_TOKEN)
    with ClusterHarness(
        directory,
        flags=["--root-token-file", str(directory / "root")],
        node_flags={"n1": ["--consistency", "weak", "--audit-log", str(directory / "audit")]},
    ) as cluster:
        allow = ["read:app/", "write:app/", "lock:app/", "admin:app/"]
        tokens = {
            name: call_with_token(cluster, "n1", ROOT_TOKEN, "POST", "/v1/tokens", name=name, allow=allow, **options)
            for name, options in TOKEN_OPTIONS.items()
        }
        node = IsolatedNode(cluster, {name: response.json()["token"] for name, response in tokens.items()})
        node.call("GET", WEAK_PATH, token="expiring")  # An unknown token makes the node read the table at once.
        cluster.pause("n2")
        cluster.pause("n3")

        def has_table_expired() -> bool:
            node.statuses_since_cut.add(node.call("GET", WEAK_PATH).status)
            return "tokens" in (cluster.unready_reason("n1") or "")

        wait_until(has_table_expired, "the token table to expire")
        yield node
        cluster.kill("n2", "n3")


def is_unverified(response: HttpResponse) -> bool:
    assert b"root token" not in response.body
    return response.status == 503 and b"cannot verify tokens" in response.body and b"--offline" in response.body


def full_session() -> str:
    session = SessionVersions()
    number = 0
    while session.reserve(b"%d" % number) is not None:
        number += 1
    return str(session)


@pytest.mark.extended
def test_operator_is_told_that_the_root_token_still_works(node: IsolatedNode) -> None:
    response = node.call("POST", "/v1/cluster/recover", b"{}", JSON)
    assert response.status == 503
    assert b"use the root token" in response.body


def test_no_weak_read_fails_while_the_token_table_expires(node: IsolatedNode) -> None:
    assert node.statuses_since_cut == {404}


@pytest.mark.parametrize(
    ("method", "path", "body", "headers"),
    [
        ("PUT", "/v1/kv/app/default", b"1", {}),
        ("PUT", "/v1/kv/app/eventual?consistency=eventual", b"1", {}),
        ("PUT", "/v1/kv/app/session", b"1", {"KV-Session": "new"}),
        ("DELETE", "/v1/kv/app/deleted", None, {}),
        ("DELETE", "/v1/kv?prefix=app/old/", None, {}),
        ("GET", "/v1/kv?prefix=app/", None, {}),
        ("GET", "/v1/count?prefix=app/", None, {}),
        ("POST", "/v1/batch", PUT_OPERATION, JSON),
        ("POST", "/v1/incr/app/counter?consistency=weak", None, {}),
        ("POST", "/v1/append/app/log?consistency=eventual", b"1", {}),
        ("HEAD", "/v1/watch?prefix=app/", None, {}),
        ("GET", "/v1/whoami", None, {}),
        ("GET", "/v1/cluster", None, {}),
        ("GET", "/metrics", None, {}),
    ],
)
def test_offline_token_is_accepted_for_requests_that_need_no_majority(
    node: IsolatedNode, method: str, path: str, body: bytes | None, headers: dict
) -> None:
    assert node.call(method, path, body, headers).status == 200


@pytest.mark.parametrize(
    ("method", "path", "body", "headers"),
    [
        ("GET", "/v1/kv/app/a?consistency=strong", None, {}),
        ("GET", "/v1/kv/app/a", None, {"KV-Session": full_session()}),
        ("PUT", "/v1/kv/app/a", b"1", {"KV-Session": full_session()}),
        ("PUT", "/v1/kv/app/a", b"1", {"Idempotency-Key": "once"}),
        ("POST", "/v1/batch", PUT_OPERATION, JSON | {"Idempotency-Key": "once"}),
        ("POST", "/v1/txn?consistency=weak", PUT_OPERATION, JSON),
        ("POST", "/v1/incr/app/a", None, {}),
        ("POST", "/v1/incr/app/a?consistency=weak", None, {"Idempotency-Key": "once"}),
        ("POST", "/v1/batch", INCR_OPERATION, JSON),
        ("GET", "/v1/locks/app/a", None, {}),
        ("GET", "/v1/tokens", None, {}),
    ],
)
def test_offline_token_is_rejected_for_requests_that_need_a_majority(
    node: IsolatedNode, method: str, path: str, body: bytes | None, headers: dict
) -> None:
    assert is_unverified(node.call(method, path, body, headers))


def test_refusal_of_a_weak_write_names_its_idempotency_key_as_the_cause(node: IsolatedNode) -> None:
    response = node.call("PUT", "/v1/kv/app/a?consistency=weak", b"1", {"Idempotency-Key": "once"})
    assert "Idempotency-Key needs a majority" in response.json()["detail"]


def test_automatic_idempotency_key_gets_the_error_after_which_a_client_retries_without_it(node: IsolatedNode) -> None:
    response = node.call("PUT", "/v1/kv/app/a?idempotency=auto", b"1", {"Idempotency-Key": "generated"})
    assert (response.status, response.json()["parameter"]) == (400, "idempotency")


def test_weak_requests_do_not_authorize_a_strong_request_with_the_same_headers(node: IsolatedNode) -> None:
    headers = {"Authorization": f"Bearer {node.tokens['site']}"}
    with closing(Client(node.cluster.http_address("n1"))) as client:
        assert [client.call("GET", WEAK_PATH, headers=headers).status for _ in range(5)] == [404] * 5
        assert is_unverified(client.call("GET", "/v1/kv/app/none?consistency=strong", headers=headers))


def test_each_sub_request_is_judged_by_its_own_level(node: IsolatedNode) -> None:
    calls = [["GET", f"/v1/kv/app/none?consistency={level}"] for level in ("weak", "strong")]
    lines = node.call("POST", "/v1/calls", json.dumps(calls).encode(), JSON).body.splitlines()
    assert {index: status for index, status, *_ in map(json.loads, lines)} == {0: 404, 1: 503}


def test_permissions_and_expiry_apply_to_offline_tokens(node: IsolatedNode) -> None:
    assert node.call("GET", "/v1/kv/other").status == 403
    wait_until(lambda: b"expired" in node.call("GET", WEAK_PATH, token="expiring").body, "the token to expire")


@pytest.mark.parametrize("token", ["plain", "brief"])
def test_token_without_remaining_offline_time_is_rejected(node: IsolatedNode, token: str) -> None:
    wait_until(lambda: is_unverified(node.call("GET", WEAK_PATH, token=token)), "the token to be rejected")


def test_audit_log_marks_requests_with_offline_tokens(node: IsolatedNode) -> None:
    node.call("GET", "/v1/kv/app/audited")
    call_with_token(node.cluster, "n1", ROOT_TOKEN, "GET", "/v1/kv/app/audited")
    lines = map(json.loads, (node.cluster.directory / "audit").read_text().splitlines())
    marks = {line["token"]: line.get("offline") for line in lines if line.get("key") == "app/audited"}
    assert marks == {"site": True, "root": None}


def test_node_without_a_quorum_is_ready_only_for_weak_requests(node: IsolatedNode) -> None:
    assert node.call("GET", "/readyz").status == 503
    assert node.call("GET", "/readyz/weak").json() == {"status": "ready", "reasons": []}
