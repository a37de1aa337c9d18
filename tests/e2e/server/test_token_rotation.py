"""Tests that rotating an access token locks out no application, across restarts, upgrades and rollbacks."""

from pathlib import Path

import pytest

import kvstore
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.consul_gateway import GuardedGateway
from tests.support.relay import Relay, http_error
from tests.support.tokens import ROOT_TOKEN, call_with_token

AS_ROOT = {"KVSTORE_TOKEN": ROOT_TOKEN}
WEAK_READ_PATH = "/v1/kv/none?consistency=weak"


@pytest.fixture
def flags(tmp_path: Path) -> list[str]:
    (tmp_path / "root").write_text(ROOT_TOKEN)
    return ["--root-token-file", str(tmp_path / "root")]


def token_command(cluster: ClusterHarness, *arguments: str) -> str:
    result = Cli(cluster.endpoints, AS_ROOT)("token", *arguments)
    assert result.code == 0, result.err
    return result.out.decode().strip()


def statuses(cluster: ClusterHarness, *secrets: str, nodes: tuple[str, ...] = ()) -> set[int]:
    names = nodes or cluster.names
    return {call_with_token(cluster, name, each, "GET", WEAK_READ_PATH).status for name in names for each in secrets}


def test_running_client_and_gateway_switch_to_the_new_secret_and_keep_their_locks(tmp_path: Path, flags) -> None:
    file, new_file = tmp_path / "app.token", tmp_path / "app.token.new"
    with ClusterHarness(tmp_path, 1, replicas=1, flags=flags) as cluster:
        token_command(cluster, "create", "app", "--allow=read", "--allow=write", "--allow=lock", f"--out={file}")
        old = file.read_text().strip()
        with (
            kvstore.connect(cluster.endpoints, token_file=file, timeout=30) as client,
            GuardedGateway(cluster.endpoints, f"--token-file={file}") as gateway,
            client.lock("job", ttl=600) as lock,
        ):
            session = gateway.new_session(TTL="600s")
            assert gateway.put(f"kv/leader?acquire={session}", b"a")
            token_command(cluster, "rotate", "app", f"--out={new_file}")
            client.put("k", "with the old secret")
            new_file.replace(file)
            token_command(cluster, "extend", "app", "--grace=0")

            assert statuses(cluster, old) == {401}
            client.put("k", "with the new secret")
            lock.renew()
            gateway.put(f"session/renew/{session}")
            assert gateway.entry("leader")["Session"] == session


@pytest.mark.extended
def test_write_that_is_repeated_with_its_generated_key_after_a_rotation_is_not_applied_again(tmp_path, flags) -> None:
    file = tmp_path / "app.token"
    writes = {
        "txn": lambda client, **options: client.txn([kvstore.Put("txn", "1"), kvstore.Incr("n")], **options),
        "batch": lambda client, **options: client.batch([kvstore.Put("batch", "1")], **options),
        "p/k": lambda client, **options: client.delete_prefix("p/", **options),
    }
    with ClusterHarness(tmp_path, 1, replicas=1, flags=flags) as cluster, Relay(cluster.url("n1")) as relay:
        token_command(cluster, "create", "app", "--allow=read", "--allow=write", f"--out={file}")
        with (
            kvstore.connect(relay.address, token_file=file, timeout=30) as client,
            kvstore.connect(cluster.endpoints, token=file.read_text().strip(), timeout=30) as with_old_secret,
        ):
            client.put("p/k", "1")
            errors = {}
            for key, write in writes.items():
                relay.fail_after_write(then=http_error(403))
                with pytest.raises(kvstore.OutcomeUnknown) as caught:
                    write(client)
                errors[key] = caught.value
                relay.heal()
                client.put(key, "later")
            file.write_text(token_command(cluster, "rotate", "app"))

            for key, write in writes.items():
                with pytest.raises(kvstore.OutcomeUnknown, match="before the token was rotated") as caught:
                    write(client, idempotency_key=errors[key].idempotency_key)
                write(with_old_secret, idempotency_key=caught.value.idempotency_key)
                assert client.get(key).text == "later"


@pytest.mark.extended
def test_node_that_restarts_without_a_majority_accepts_both_secrets_of_an_offline_token(tmp_path: Path, flags) -> None:
    with ClusterHarness(tmp_path, flags=flags) as cluster:
        secrets = [token_command(cluster, "create", "till", "--allow=read", "--offline=1h")]
        secrets.append(token_command(cluster, "rotate", "till"))
        assert statuses(cluster, *secrets) == {404}
        assert cluster.terminate("n3") == 0
        cluster.kill("n1", "n2")
        cluster.spawn("n3")
        wait_until(lambda: "HTTP server is listening" in cluster.log("n3").rpartition("stopped")[2], "n3 to listen")
        wait_until(lambda: statuses(cluster, *secrets, nodes=("n3",)) == {404}, "n3 to accept both secrets")
