"""Tests of rolling upgrades from the previous release, of their rollback, and of the refusal of older releases."""

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

import kvstore
from kvstore.tls.authority import Authority
from tests.e2e.cluster.mixed_cluster import PREVIOUS_RELEASE, MixedCluster, unpack_release
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, clean_environment, wait_until
from tests.support.http_client import JSON, Client, HttpResponse
from tests.support.repository import ROOT
from tests.support.steady_load import TIMEOUT_S
from tests.support.tls_cluster import enable_tls, wait_for_log
from tests.support.tokens import ROOT_TOKEN

RELEASE_0_5_0, RELEASE_0_6_0 = "ac93259", "5c0f149"
WAY_TO_UPGRADE = "Upgrade all nodes to 0.7.0 first, or stop all nodes"


def test_rolling_upgrade_from_the_previous_release_and_its_rollback_keep_all_data(tmp_path: Path) -> None:
    with MixedCluster(tmp_path, unpack_release(PREVIOUS_RELEASE, tmp_path), "kvstore") as cluster:
        before = write_every_kind(cluster)
        for name in (*cluster.names, "n1"):
            cluster.switch_release(name)
            assert read_every_kind(cluster, name) == before


@pytest.mark.extended
def test_patches_are_refused_beside_the_previous_release_and_survive_a_rollback(tmp_path: Path) -> None:
    with MixedCluster(tmp_path, unpack_release(PREVIOUS_RELEASE, tmp_path), "kvstore") as cluster:
        cluster.switch_release("n1")
        for node in ("n1", "n2"):
            with kvstore.connect(cluster.url(node), timeout=2) as client:
                for send in (client.patch, lambda *patch: client.txn([kvstore.Patch(*patch)])):
                    with pytest.raises(kvstore.KvstoreError, match=r"still run 0.7.0|an older release"):
                        send("doc", {"early": 1})
        for name in ("n2", "n3"):
            cluster.switch_release(name)
        with kvstore.connect(cluster.url("n1")) as client:

            def is_accepted() -> bool:
                with suppress(kvstore.Unavailable):
                    return bool(client.patch("doc", {"weak": 1}, consistency="weak"))
                return False

            wait_until(is_accepted, "n1 to learn that all members are upgraded")
            client.patch("doc", {"strong": 1})
        for name in cluster.names:
            cluster.switch_release(name)
        with kvstore.connect(cluster.url("n1")) as client:
            assert client.get_json("doc") == {"weak": 1, "strong": 1}


@pytest.mark.extended
@pytest.mark.timeout(300)
def test_features_of_the_previous_release_stay_on_while_the_releases_are_mixed(tmp_path: Path) -> None:
    """With five members, a change of the tokens needs the copies that the members store."""
    (tmp_path / "root").write_text(ROOT_TOKEN)
    flags = ["--root-token-file", str(tmp_path / "root")]
    cluster = MixedCluster(tmp_path, unpack_release(PREVIOUS_RELEASE, tmp_path), "kvstore", flags, nodes=5)
    cluster.headers = {"Authorization": f"Bearer {ROOT_TOKEN}"}
    with cluster:
        for step, name in enumerate(("n1", "n2", "n3", "n1")):
            cluster.switch_release(name)
            for node in cluster.names:
                wait_until(lambda: overview(cluster, node)["shared_orders"], f"shared primaries at {node}")  # noqa: B023
                for method, path, body in (
                    ("POST", "/v1/tokens", {"name": f"{node}-{step}", "allow": ["read:p/"]}),
                    ("PUT", f"/v1/policies?prefix=p/{node}/", {"consistency": "weak", "r": 1 + step % 2}),
                    ("PUT", "/v1/kv/bounded", {"step": step}),
                    ("GET", "/v1/kv/bounded?max-staleness=1s", None),
                    ("GET", "/v1/stats/keys", None),
                    ("GET", "/v1/count?prefix=p/&consistency=weak", None),
                ):
                    headers = cluster.headers | (JSON if body else {})
                    headers |= {"KV-Session": "new"} if "count" in path else {}
                    with closing(Client(cluster.http_address(node))) as client:
                        response = client.call(method, path, body and json.dumps(body).encode(), headers)
                    assert response.status < 300, (node, path, response)


@pytest.mark.extended
@pytest.mark.timeout(300)
@pytest.mark.alone  # Its two client programs never pause, so beside other tests each restart takes most of a minute.
def test_upgrade_and_rollback_with_tls_and_tokens_fail_no_call_and_repeat_no_write(tmp_path: Path) -> None:
    source, ca = unpack_release(PREVIOUS_RELEASE, tmp_path), Authority(tmp_path / "certs")
    (tmp_path / "root").write_text(ROOT_TOKEN)
    cluster = MixedCluster(tmp_path, source, "kvstore", ["--root-token-file", str(tmp_path / "root")])
    cluster.headers = {"Authorization": f"Bearer {ROOT_TOKEN}"}
    credentials = {"KVSTORE_TOKEN": ROOT_TOKEN, "KVSTORE_CA": str(ca.cert)}
    first_responses: dict[tuple[str, str], object] = {}
    with (
        enable_tls(cluster, ca),
        default_client_load(cluster, source, **credentials) as old_errors,
        default_client_load(cluster, ROOT, **credentials) as new_errors,
    ):
        for step, name in enumerate(cluster.names * 2):
            assert old_errors() == new_errors() == []
            cluster.switch_release(name)
            protocol = 23 if step == len(cluster.names) - 1 else 22  # Only then do all members run this release.
            wait_until(
                lambda wanted=protocol: all(overview(cluster, node)["protocol"] == wanted for node in cluster.names),
                f"all nodes to use peer protocol {protocol}",
            )
            for node in cluster.names:
                for path, body in increments(f"{step}-{node}").items():
                    first = post(cluster, node, f"{step}-{node}", path, body)
                    assert first.status == 200, first
                    first_responses[f"{step}-{node}", path] = first.json()
            for (key, path), response in first_responses.items():
                for node in cluster.names:
                    assert post(cluster, node, key, path, increments(key)[path]).json() == response
        assert old_errors() == new_errors() == []
        with kvstore.connect(cluster.endpoints, token=ROOT_TOKEN, ca=ca.cert) as client:
            assert {client.get(f"once/{key}").text for key, _ in first_responses} == {"2"}


def increments(key: str) -> dict[str, bytes | None]:
    """Return the paths and bodies of two requests that each add 1 to one counter."""
    transaction = {"operations": [{"op": "incr", "key": f"once/{key}"}]}
    return {f"/v1/incr/once/{key}": None, "/v1/txn": json.dumps(transaction).encode()}


def post(cluster: MixedCluster, node: str, key: str, path: str, body: bytes | None) -> HttpResponse:
    headers = {**cluster.headers, **(JSON if body else {}), "Idempotency-Key": f"{key}-{'txn' if body else 'incr'}"}
    with closing(Client(cluster.http_address(node), cluster.tls)) as client:
        return client.call("POST", path, body, headers)


def overview(cluster: ClusterHarness, node: str) -> dict:
    with closing(Client(cluster.http_address(node), cluster.tls)) as client:
        return client.call("GET", "/v1/cluster", None, {"Authorization": f"Bearer {ROOT_TOKEN}"}).json()


@pytest.mark.extended
@pytest.mark.parametrize("release", [RELEASE_0_5_0, RELEASE_0_6_0])
def test_node_of_an_earlier_release_is_refused_with_the_way_to_upgrade(tmp_path: Path, release: str) -> None:
    with MixedCluster(tmp_path, unpack_release(release, tmp_path), "kvstore") as cluster:
        before = write_every_kind(cluster)
        assert cluster.terminate("n1") == 0
        cluster.old.remove("n1")
        cluster.spawn("n1")
        for name in cluster.names:
            wait_for_log(cluster, name, WAY_TO_UPGRADE)
        wait_until(lambda: WAY_TO_UPGRADE in str(cluster.unready_reason("n1")), "n1 to say why it is not ready")

        assert cluster.terminate("n2") == 0
        cluster.old.remove("n2")
        cluster.restart("n2")
        wait_for_log(cluster, "n2", WAY_TO_UPGRADE)
        cluster.wait_ready("n1")
        status = Cli(cluster.endpoints)("status")
        assert WAY_TO_UPGRADE in " ".join((status.out.decode() + status.err).split())
        with closing(Client(cluster.http_address("n3"))) as client:
            assert client.call("PUT", "/v1/kv/refused?timeout=1s", b"").status == 503

        cluster.switch_release("n3")
        assert read_every_kind(cluster, "n3") == before


@pytest.mark.extended
def test_node_that_restarts_while_a_member_is_down_offers_request_ids(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path) as cluster:
        cluster.kill("n3")
        assert cluster.terminate("n1") == 0
        cluster.restart("n1")
        with closing(Client(cluster.http_address("n1"))) as client:
            wait_until(lambda: "kv-time" in client.call("GET", "/livez").headers, "n1 to offer request ids")


@contextmanager
def default_client_load(
    cluster: MixedCluster, source: Path, **variables: str
) -> Iterator[Callable[[], list[list[str]]]]:
    """Run default_client_load.py with the client in `source`. Yield a function that returns its errors so far."""
    command = [sys.executable, "-P", str(Path(__file__).with_name("default_client_load.py")), *cluster.endpoints]
    environment = clean_environment(PYTHONPATH=str(source), **variables)
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as load:

        def errors() -> list[list[str]]:
            print(file=load.stdin, flush=True)
            return json.loads(load.stdout.readline())

        yield errors
    assert load.returncode == 0


def write_every_kind(cluster: MixedCluster) -> list[object]:
    """Write one record of each kind, and return what read_every_kind() reads back."""
    with kvstore.connect(cluster.endpoints, timeout=TIMEOUT_S) as client:
        client.put("old/large", bytes(range(256)) * 1_000, content_type="image/png")
        client.put("old/weak", "v", consistency="weak", w="all")
        client.put("old/expiring", "v", ttl=3_600)
        client.put("old/deleted", "v")
        client.delete("old/deleted")
        client.vote("old/vote", "first")
    return read_every_kind(cluster, "n1")


def read_every_kind(cluster: MixedCluster, name: str) -> list[object]:
    """Return the records of write_every_kind() as read through the named node, after a write with w=all through it."""
    with kvstore.connect([cluster.url(name)], timeout=TIMEOUT_S) as client:
        client.put(f"through/{name}", "v", w="all")
        found = [client.get(entry.key) for entry in client.list("old/")]
        values = [
            (value.key, value.value, value.version, value.content_type, value.expires_in is None)
            for value in found
            if value
        ]
        assert len(values) == 3
        return [*values, client.vote("old/vote", "second").winner]
