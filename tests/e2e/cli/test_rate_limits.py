"""Commands, the Consul gateway and the adapters with a token that meets its rate limit."""

import json
import secrets
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvstore
from kvstore.cli.common.errors import ExitCode
from kvstore.integrations.django import KvstoreCache
from kvstore.integrations.limits import KvstoreStorage
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness
from tests.support.consul_gateway import GuardedGateway
from tests.support.scripted_node import reserve_unreachable_url
from tests.support.tiers import quick_first
from tests.support.tokens import ROOT_TOKEN, call_with_token


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    root = tmp_path_factory.mktemp("rates") / "root.token"
    root.write_text(ROOT_TOKEN)
    flags = {name: ["--root-token-file", str(root)] for name in ("n1", "n2")}
    with ClusterHarness(root.parent, 2, replicas=2, node_flags=flags) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def admin(nodes: ClusterHarness) -> Iterator[kvstore.Client]:
    with kvstore.connect(nodes.endpoints, token=ROOT_TOKEN, timeout=60) as client:
        client.set_policy("kept/", keep_versions=5)
        client.put("kept/k", "v")
        yield client


def new_token(nodes: ClusterHarness, rate: int) -> str:
    fields = {"name": f"t{secrets.token_hex(4)}", "allow": ["read", "write", "lock", "admin"], "rate": f"{rate}/s"}
    return json.loads(call_with_token(nodes, "n1", ROOT_TOKEN, "POST", "/v1/tokens", **fields).body)["token"]


def overdraw(nodes: ClusterHarness, token: str, requests: int) -> None:
    """Make every node count this many requests for the token."""
    for endpoint in nodes.endpoints:
        with kvstore.connect(endpoint, token=token, timeout=60) as client:
            client.batch([kvstore.Get("missing")] * requests)


def cli_with(token: str, *endpoints: str) -> Cli:
    return Cli(endpoints, {"KVSTORE_TOKEN": token, "KVSTORE_TOKEN_FILE": ""})


@pytest.mark.extended
@pytest.mark.parametrize("endpoints", quick_first(1, ["one", "all", "one is down"]))
def test_prefix_delete_waits_between_its_pages(nodes: ClusterHarness, admin: kvstore.Client, endpoints: str) -> None:
    admin.put_many({f"scratch/{number}": "v" for number in range(50)})
    with reserve_unreachable_url() as down:
        urls = {"one": nodes.endpoints[:1], "all": nodes.endpoints, "one is down": [down, nodes.url("n1")]}[endpoints]
        deleted = cli_with(new_token(nodes, 20), *urls)("delete", "--prefix=scratch/", "--timeout=60s")
    assert (deleted.code, admin.count("scratch/")) == (0, 0), deleted.err


COMMANDS = (
    "get kept/k",
    "put k v",
    "delete k",
    "list kept/",
    "count kept/",
    "incr counter",
    "history kept/k",
    "policy list",
    "lock run l -- true",
    "elect campaign e",
    "vote v me",
    "token list",
    "token create made --allow=read",
    "replicas kept/k",
    "trace kept/k",
    "status",
    "top --once",
    "export {directory}/keys.jsonl --prefix=kept/",
    "backup {directory}/all.kvbackup",
)


@pytest.mark.extended
@pytest.mark.usefixtures("admin")
@pytest.mark.parametrize("command", COMMANDS)
def test_command_waits_for_the_rate_limit(nodes: ClusterHarness, command: str, tmp_path: Path) -> None:
    token = new_token(nodes, 100)
    overdraw(nodes, token, 250)
    result = cli_with(token, *nodes.endpoints)(*command.format(directory=tmp_path).split())
    assert result.code == 0, result.err


@pytest.mark.parametrize("command", quick_first(1, ["get k", "top --once", "put k v", "watch k", "export -"]))
def test_command_names_a_rate_limit_that_outlasts_its_timeout(nodes: ClusterHarness, command: str) -> None:
    token = new_token(nodes, 1)
    overdraw(nodes, token, 500)
    with reserve_unreachable_url() as down:
        result = cli_with(token, *nodes.endpoints, down)(*command.split(), KVSTORE_GIVE_UP_AFTER="5s")
    assert (result.code, "Rate limit exceeded" in result.err) == (ExitCode.NOT_APPLIED, True), result.err


@pytest.mark.extended
def test_health_and_status_ignore_the_rate_limit(nodes: ClusterHarness) -> None:
    token = new_token(nodes, 1)
    overdraw(nodes, token, 500)
    cli = cli_with(token, *nodes.endpoints)
    health, status = cli("health"), cli("status")
    assert (health.code, health.err, status.code) == (0, "", 0)
    assert (status.json()["unanswered"], status.json()["promoted"]) == ([], False)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("command", "keys"),
    [
        ("import {directory}/keys.json --prefix=bulk/new/ --give-up-after=4s", 3_300),
        ("copy file:{directory}/keys.db {url} --timeout=4s", 3_300),
        ("delete --prefix=bulk/ --idempotency-key=once --timeout=4s", 0),
    ],
)
def test_bulk_command_finishes_although_one_batch_uses_the_rate_of_a_whole_timeout(
    nodes: ClusterHarness, admin: kvstore.Client, tmp_path: Path, command: str, keys: int
) -> None:
    admin.delete_prefix("bulk/")
    admin.put_many({f"bulk/old/{number}": "v" for number in range(1_100)})
    (tmp_path / "keys.json").write_text(json.dumps({str(number): "v" for number in range(2_200)}))
    with kvstore.open(tmp_path / "keys.db") as source:
        source.put_many({f"bulk/new/{number}": "v" for number in range(2_200)})
    token = new_token(nodes, 150)
    arguments = command.format(directory=tmp_path, url=nodes.url("n1")).split()
    result = cli_with(token, nodes.url("n1"))(*arguments, KVSTORE_TO_TOKEN=token)
    assert (result.code, admin.count("bulk/")) == (0, keys), result.err


@pytest.mark.extended
def test_gateway_renews_sessions_and_reports_no_outage(nodes: ClusterHarness) -> None:
    token = new_token(nodes, 2)
    with GuardedGateway([nodes.url("n1")], KVSTORE_TOKEN=token) as gateway:
        session = gateway.new_session(TTL="60s", LockDelay="15s")
        overdraw(nodes, token, 1_000)
        assert gateway.put(f"session/renew/{session}")[0]["ID"] == session
        for path in ("kv/k", "kv/k?stale"):
            rejected = gateway.get(path)
            assert (rejected.status, rejected.body[:19]) == (500, b"Rate limit exceeded")
        assert gateway.get("status/leader").json() != ""


@pytest.mark.extended
def test_gateway_keeps_its_leader_while_a_stale_read_waits(nodes: ClusterHarness) -> None:
    token = new_token(nodes, 100)
    with GuardedGateway([nodes.url("n1")], KVSTORE_TOKEN=token) as gateway:
        overdraw(nodes, token, 300)
        assert gateway.get("kv/missing?stale").headers["X-Consul-KnownLeader"] == "true"


@pytest.mark.extended
def test_gateway_finishes_a_recursive_delete(nodes: ClusterHarness, admin: kvstore.Client) -> None:
    admin.put_many({f"tree/{number}": "v" for number in range(600)})
    with GuardedGateway([nodes.url("n1")], "--timeout=3s", KVSTORE_TOKEN=new_token(nodes, 100)) as gateway:
        assert gateway.send("DELETE", "kv/tree/?recurse").json() is True
    assert admin.count("tree/") == 0


@pytest.mark.extended
def test_adapters_do_not_take_a_rate_limit_for_an_outage(nodes: ClusterHarness) -> None:
    token = new_token(nodes, 1)
    overdraw(nodes, token, 500)
    assert KvstoreStorage(f"kvstore://{nodes.http_address('n1')}", token=token).check()

    token = new_token(nodes, 100)
    cache = KvstoreCache(nodes.url("n1"), {"OPTIONS": {"token": token, "consistency": "weak", "timeout": 60}})
    overdraw(nodes, token, 300)
    cache.delete("missing")
    assert cache._no_quorum_until_s <= 0
