"""Tests that real nodes record the history of keys exactly, through faults, membership changes and a restore."""

import asyncio
import json
import time
from collections import defaultdict
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

import kvstore
from kvstore import Put
from kvstore.api.idempotency import request_ids
from tests.support.cli_runner import Cli, run_cluster_commands
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import JSON, Client, HttpResponse, until_ok
from tests.support.tokens import ROOT_TOKEN, call_with_token

pytestmark = pytest.mark.extended
KEYS = [f"config/{number}" for number in range(4)]


def call(cluster: ClusterHarness, node: str, method: str, path: str, **body: object) -> HttpResponse:
    return call_with_token(cluster, node, ROOT_TOKEN, method, path, **body)


def set_policy(cluster: ClusterHarness, prefix: str = "config/", **settings: object) -> None:
    until_ok(lambda: call(cluster, "n1", "PUT", f"/v1/policies?prefix={prefix}", **settings))


def new_request_id(number: int) -> str:
    return request_ids.to_idempotency_key(1, number, time.time_ns() // 1_000_000, 0)


def history(cluster: ClusterHarness, key: str, node: str = "n1") -> list[dict[str, Any]]:
    entries: list[dict[str, Any]] = []
    query = ""
    while True:
        page = until_ok(lambda query=query: call(cluster, node, "GET", f"/v1/history/{quote(key)}{query}")).json()
        entries += page["entries"]
        if "next" not in page:
            return entries
        query = f"?before={page['next']}"


@pytest.mark.timeout(180)
async def test_history_equals_the_acknowledged_changes_under_kills_and_pauses(tmp_path: Path) -> None:
    acknowledged: dict[str, dict[str, str]] = defaultdict(dict)
    unknown: set[str] = set()
    numbers = count()
    is_done = False

    async def write() -> None:
        while not is_done:
            number = next(numbers)
            value = f"{number}" + " " * (number % 2 * 600)
            keys = [KEYS[number % 4], KEYS[(number + 1) % 4]][: 1 + (number % 3 == 0)]
            try:
                if len(keys) == 1:
                    results = [await client.put(keys[0], value, create=number % 7 == 0)]
                else:
                    results = await client.txn([Put(key, value) for key in keys])
            except kvstore.OutcomeUnknown:
                unknown.add(value)
            except kvstore.NotApplied:
                continue
            else:
                for key, result in zip(keys, results, strict=True):
                    acknowledged[key][result.version] = value

    def inject_faults() -> None:
        def wait_for_writes() -> None:
            target = sum(map(len, acknowledged.values())) + 25
            wait_until(lambda: sum(map(len, acknowledged.values())) >= target, "more writes", 60)

        for name in cluster.names:
            for fail, recover in ((cluster.kill, cluster.restart), (cluster.pause, cluster.resume)):
                wait_for_writes()
                fail(name)
                wait_for_writes()
                recover(name)

    with ClusterHarness(tmp_path) as cluster:
        set_policy(cluster, keep_versions=1_000)
        set_policy(cluster, KEYS[0], keep_versions=5)
        async with kvstore.connect(cluster.endpoints) as client:
            writers = asyncio.gather(*(write() for _ in range(6)))
            try:
                await asyncio.to_thread(inject_faults)
            finally:
                is_done = True
                await writers
            for key in KEYS:
                entries = [(entry["version"], entry["value"]) for entry in history(cluster, key)]
                current = await client.get(key)
                assert entries[0] == (current.version, current.text)
                assert entries == sorted(entries, reverse=True)
                assert len({value for _, value in entries}) == len(entries)
                limit = 5 if key == KEYS[0] else 1_000
                oldest = entries[-1][0] if len(entries) == limit else ""
                expected = sorted((entry for entry in acknowledged[key].items() if entry[0] >= oldest), reverse=True)
                assert len(entries) <= limit
                assert [entry for entry in entries if entry[1] not in unknown] == expected


def test_policy_needs_a_majority_and_holds_at_a_node_that_restarts_alone(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path) as cluster:
        set_policy(cluster, keep_versions=5)
        cluster.kill("n2", "n3")
        assert call(cluster, "n1", "DELETE", "/v1/policies?prefix=config/&timeout=1s").status != 200
        cluster.kill("n1")
        cluster.spawn("n3")
        wait_until(lambda: "no response yet" not in str(cluster.unready_reason("n3")), "n3 to respond")
        with closing(Client(cluster.http_address("n3"))) as client:
            until_ok(lambda: client.put("cache/key", b"v", consistency="eventual"))
            refused = client.put("config/key", b"v", consistency="eventual")
        assert (refused.status, refused.json()["outcome"]) == (400, "not-applied")


def test_retry_is_applied_once_if_the_policy_changes_between_its_attempts(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, 1, replicas=1) as cluster, closing(Client(cluster.http_address("n1"))) as client:

        def increment(idempotency_key: str) -> int:
            return client.call("POST", "/v1/incr/config/n", None, {"Idempotency-Key": idempotency_key}).json()["value"]

        first = new_request_id(1)
        assert increment(first) == 1
        set_policy(cluster, keep_versions=5)
        second = new_request_id(2)
        assert [increment(first), increment(second), increment(second)] == [1, 2, 2]
        assert call(cluster, "n1", "DELETE", "/v1/policies?prefix=config/").json() == {"removed": True}
        assert [increment(second), increment(new_request_id(3))] == [2, 3]


def test_history_names_the_token_and_needs_the_permissions_for_the_key(tmp_path: Path) -> None:
    (token_file := tmp_path / "root").write_text(ROOT_TOKEN)
    audit_log = tmp_path / "audit.log"
    flags = ["--root-token-file", str(token_file), "--audit-log", str(audit_log)]
    with ClusterHarness(tmp_path, 1, replicas=1, flags=flags) as cluster:
        tokens = {
            name: call(cluster, "n1", "POST", "/v1/tokens", name=name, allow=[f"{name}:config/"]).json()["token"]
            for name in ("read", "write", "admin")
        }

        def allowed(method: str, path: str, **body: object) -> list[str]:
            responses = {name: call_with_token(cluster, "n1", tokens[name], method, path, **body) for name in tokens}
            assert {response.status for response in responses.values()} <= {200, 403}
            return [name for name, response in responses.items() if response.status == 200]

        assert allowed("PUT", "/v1/policies?prefix=config/", keep_versions=5) == ["admin"]
        assert allowed("PUT", "/v1/policies?prefix=conf", keep_versions=5) == []
        assert allowed("PUT", "/v1/kv/config/a", first=1) == ["write"]
        call(cluster, "n1", "POST", "/v1/batch", operations=[{"op": "put", "key": "config/a", "value": "2"}])
        call(cluster, "n1", "DELETE", "/v1/kv?prefix=config/")
        assert [entry["token"] for entry in history(cluster, "config/a")] == ["root", "root", "write"]
        assert allowed("GET", "/v1/history/config/a") == ["read"]
        assert allowed("GET", "/v1/history?prefix=config/&at=2020-01-01T00:00:00Z") == ["read"]
        assert allowed("GET", "/v1/history?prefix=&at=2020-01-01T00:00:00Z") == []
        assert allowed("DELETE", "/v1/history/config/a") == ["admin"]
        assert history(cluster, "config/a") == []
        assert allowed("GET", "/v1/changes?prefix=config/") == ["read"]
        assert allowed("GET", "/v1/changes?prefix=conf") == []
        assert allowed("DELETE", "/v1/history?prefix=conf") == []
        assert allowed("DELETE", "/v1/history?prefix=config/") == ["admin"]
        erasure = {"token": "admin", "method": "DELETE", "path": "/v1/history", "prefix": "config/", "status": 200}
        wait_until(
            lambda: any(erasure.items() <= json.loads(line).items() for line in audit_log.read_text().split("\n")[:-1]),
            "the erasure to be audited",
        )


@pytest.mark.timeout(180)
def test_history_and_policies_survive_a_replaced_member_and_a_restore(tmp_path: Path) -> None:
    keys = ["config/short", "config/" + "é" * 508]
    backup = str(tmp_path / "backup")

    def put(cluster: ClusterHarness, node: str, value: str) -> None:
        body = json.dumps({"operations": [{"op": "put", "key": key, "value": value} for key in keys]}).encode()
        with closing(Client(cluster.http_address(node))) as client:
            results = until_ok(lambda: client.call("POST", "/v1/batch", body, JSON)).json()["results"]
        assert [result["status"] for result in results] == [200, 200]

    with ClusterHarness(tmp_path / "old", 1, replicas=1) as old:
        put(old, "n1", "before the policy")
        set_policy(old, keep_versions=3)
        put(old, "n1", "large" * 1_000)
        new_member = old.add()
        run_cluster_commands(Cli(old.endpoints[:1]), f"replace n1 {new_member}", "commit")
        put(old, new_member, "last")
        before = [history(old, key, new_member) for key in keys]
        assert [[entry["value"][:5] for entry in entries] for entries in before] == [["last", "large", "befor"]] * 2
        assert Cli(old.endpoints[1:])("backup", backup).code == 0
    with ClusterHarness(tmp_path / "new") as new:
        assert Cli(new.endpoints)("restore", backup).code == 0
        assert [history(new, key) for key in keys] == before
        put(new, "n3", "restored")
        assert [history(new, key)[1:] for key in keys] == [entries[:2] for entries in before]
