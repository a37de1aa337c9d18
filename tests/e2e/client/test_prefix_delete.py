"""One call finishes a prefix delete while it makes progress, and no request of it runs after it has returned."""

import json
import socket
from collections.abc import Iterator
from pathlib import Path
from secrets import token_hex
from threading import Timer

import pytest

import kvstore
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness
from tests.support.consul_gateway import GatewayProcess
from tests.support.etcd import EtcdCluster
from tests.support.relay import Relay, http_error, is_write

pytestmark = pytest.mark.cluster

KEYS = 1_500
TIMEOUT_S = 2.0
OUTAGE_S = 1.5 * TIMEOUT_S


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with ClusterHarness(tmp_path_factory.mktemp("node"), 1, replicas=1) as cluster:
        yield cluster.endpoints[0]


def fill(address: str) -> str:
    prefix = f"{token_hex(4)}/"
    with kvstore.connect(address, timeout=30) as client:
        client.put_many({f"{prefix}{number}": b"x" for number in range(KEYS)})
    return prefix


def remaining(address: str, prefix: str) -> int:
    with kvstore.connect(address, timeout=30) as client:
        return client.count(prefix)


def lose_response_in_outage(relay: Relay, skip: int = 0) -> None:
    """Let one write through, and then lose all traffic for longer than the timeout."""
    seen = 0

    def is_next_write(request: bytes) -> bool:
        nonlocal seen
        seen += is_write(request)
        if is_last := seen > skip:
            Timer(OUTAGE_S, relay.heal).start()
        return is_last

    relay.fail_after(is_next_write, http_error(502), then=http_error(502))


@pytest.mark.parametrize(
    ("namespace", "key", "skip"),
    [("", None, 0), pytest.param("tenant/", "mine", 1, marks=pytest.mark.extended)],
)
def test_call_outlasts_an_outage_and_recovers_the_count(node: str, namespace: str, key: str | None, skip: int) -> None:
    with Relay(node) as relay, kvstore.connect(relay.address, timeout=TIMEOUT_S) as client:
        keys = client.namespace(namespace) if namespace else client
        keys.put_many({f"old/{number}": b"x" for number in range(KEYS)}, timeout=30)
        lose_response_in_outage(relay, skip)
        deleted = keys.delete_prefix("old/", idempotency_key=key)
        assert (deleted, type(deleted), keys.count("old/")) == (KEYS, int, 0)


@pytest.mark.extended
def test_delayed_request_does_not_delete_a_key_that_is_written_after_the_call(node: str) -> None:
    prefix, withheld = fill(node), []
    with Relay(node) as relay, kvstore.connect(relay.address, timeout=TIMEOUT_S) as client:

        def begin_outage(request: bytes) -> None:
            withheld.append(request)
            relay.fail_all(http_error(502))
            Timer(OUTAGE_S, relay.heal).start()

        relay.on_drop, relay.drops_next_write = begin_outage, True
        assert client.delete_prefix(prefix) == KEYS
        client.put(f"{prefix}new", "x")
    host, _, port = node.removeprefix("http://").rpartition(":")
    with socket.create_connection((host, int(port))) as late:
        late.sendall(withheld[0])
        assert late.recv(12) == b"HTTP/1.1 200"
    assert remaining(node, prefix) == 1


@pytest.mark.extended
def test_command_goes_on_when_its_node_is_killed(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, 3) as cluster, Relay(cluster.endpoints[0]) as relay:
        address = ",".join(cluster.endpoints)
        with kvstore.connect(address, timeout=60) as client:
            client.put_many({f"old/{number:05}": b"x" for number in range(30_000)})
            command = Cli([relay.address]).started("delete", "--prefix", "old/", "-o", "json")
            while client.exists("old/00000"):
                assert command.poll() is None
            relay.send_new_connections_to(cluster.endpoints[1])
            cluster.kill("n1")
            out, err = command.communicate(timeout=120)
            assert (command.returncode, client.count("old/")) == (0, 0), err
    result = json.loads(out)
    assert result["deleted"] == 30_000 or (result["is_lower_bound"] and result["deleted"] < 30_000)
    assert b"keys deleted" in err


@pytest.mark.extended
def test_call_outlasts_an_outage_of_etcd(tmp_path: Path) -> None:
    with EtcdCluster(tmp_path) as etcd, Relay(etcd.address) as relay:
        prefix = fill(etcd.address)
        with kvstore.connect(relay.address, timeout=TIMEOUT_S) as client:
            lose_response_in_outage(relay, skip=2)
            assert client.delete_prefix(prefix) == KEYS
        assert remaining(etcd.address, prefix) == 0


@pytest.mark.extended
def test_consul_gateway_outlasts_an_outage(node: str) -> None:
    prefix = fill(node)
    with Relay(node) as relay, GatewayProcess([relay.address], "--timeout", f"{TIMEOUT_S}s") as gateway:
        lose_response_in_outage(relay, skip=1)
        response = gateway.send("DELETE", f"kv/{prefix}?recurse")
    assert (response.body.strip(), remaining(node, prefix)) == (b"true", 0)
