"""Tests the gateway while gateways are killed, nodes are down, responses are lost and permissions are missing."""

import http.client
import threading
from contextlib import suppress
from math import inf

import pytest

import kvstore
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.consul_gateway import GatewayProcess, GuardedGateway
from tests.support.cut_off_site import FAULTS, cut_off_n1, sites_with_offline_token
from tests.support.relay import Relay
from tests.support.tokens import ROOT_TOKEN

DEFAULT_TIMEOUT = ("--timeout", "5s")
"""For the tests that wait until the gateway gives up."""


@pytest.mark.extended
def test_a_lock_never_has_two_holders_while_a_node_and_gateways_are_killed(tmp_path, threads):
    with ClusterHarness(tmp_path) as cluster:
        gateways = [GatewayProcess(cluster.endpoints) for _ in range(2)]
        holders, turns = [], []
        stop = threading.Event()

        def put_until_known(number, path):
            """Repeat a request through the current gateway until it has a definite result."""
            while True:
                with suppress(OSError, http.client.HTTPException):
                    if (response := gateways[number % 2].send("PUT", path)).status != 500:
                        return response.json()
                stop.wait(0.02)

        def contend(number, session):
            while not stop.is_set():
                if put_until_known(number, f"kv/lock?acquire={session}"):
                    holders.append(session)
                    stop.wait(0.005)
                    turns.append([*holders])
                    holders.remove(session)
                    put_until_known(number, f"kv/lock?release={session}")
                stop.wait(0.01)

        def wait_for_turns():
            wanted = len(turns) + 5
            wait_until(lambda: len(turns) >= wanted, "the lock has changed hands")

        contenders = [threads.submit(contend, number, gateways[0].new_session()) for number in range(4)]
        try:
            wait_for_turns()
            cluster.kill("n1")
            for number in range(2):
                wait_for_turns()
                killed, gateways[number] = gateways[number], GatewayProcess(cluster.endpoints)
                killed.close()
            wait_for_turns()
        finally:
            stop.set()
        for contender in contenders:
            contender.result(90)
        assert {len(turn) for turn in turns} == {1}
        assert gateways[0].entry("lock")["LockIndex"] == len(turns)
        for gateway in gateways:
            gateway.close()


def knows_leader(gateway, path):
    return gateway.get(path).headers["X-Consul-KnownLeader"] == "true"


@pytest.mark.extended
def test_without_a_majority_only_stale_reads_succeed_and_say_so(tmp_path, threads):
    with (
        ClusterHarness(tmp_path, 2, replicas=2) as cluster,
        GatewayProcess(cluster.endpoints, *DEFAULT_TIMEOUT) as gateway,
    ):
        session = gateway.new_session()
        assert gateway.put(f"kv/app/leader?acquire={session}", b"me") is True
        healthy = gateway.get("kv/app/leader")
        wait_until(lambda: knows_leader(gateway, "kv/app/leader?stale"), "a stale read is strong")
        holder_monitor = threads.submit(gateway.get, f"kv/app/leader?index={healthy.index}&wait=10m")

        cluster.kill("n2")
        failing = [
            ("GET", "kv/app/leader"),
            ("GET", "kv/app/leader?consistent"),
            ("GET", "kv/app/?recurse&stale&max_stale=1s"),
            ("PUT", "kv/app/leader?cas=1"),
            ("PUT", f"session/renew/{session}"),
        ]
        failures = [threads.submit(gateway.send, *request) for request in failing]
        leader = threads.submit(gateway.get, "status/leader")
        for response in threads.map(gateway.get, ["kv/app/leader?stale", "kv/app/?stale&recurse"]):
            assert response.json() == healthy.json()
            assert response.headers["X-Consul-KnownLeader"] == "false"
            assert int(response.headers["X-Consul-LastContact"]) > 0
        assert [failure.result(90).status for failure in failures] == [500] * len(failing)
        assert leader.result(90).json() == ""
        assert holder_monitor.result(90).status == 500  # A lock holder must learn that it may lose the lock.

        stale_waiter = threads.submit(gateway.get, f"kv/app/leader?stale&index={healthy.index}&wait=10m")
        cluster.restart("n2")
        wait_until(lambda: gateway.send("PUT", "kv/app/leader", b"again").status == 200, "writes work again")
        assert stale_waiter.result(90).index != healthy.index


@pytest.mark.extended
@pytest.mark.parametrize("fault", FAULTS)
def test_stale_reads_work_with_an_offline_token_at_a_site_that_is_cut_off(tmp_path, fault):
    paths = ["kv/app/a?stale", "kv/app/?stale&recurse", "kv/?stale&keys"]
    with (
        sites_with_offline_token(tmp_path) as (cluster, token),
        GuardedGateway([cluster.url("n1")], KVSTORE_TOKEN=token) as running,
    ):
        with kvstore.connect(cluster.endpoints, token=token, timeout=60) as client:
            client.put("app/a", "value", w="all")
        expected = [(running.get(path.replace("stale", "consistent")).json(), "false") for path in paths]
        cut_off_n1(cluster, fault)
        with GuardedGateway([cluster.url("n1")], KVSTORE_TOKEN=token) as started_later:
            for gateway in (running, started_later):
                found = [(each.json(), each.headers["X-Consul-KnownLeader"]) for each in map(gateway.get, paths)]
                assert found == expected
        (cluster.resume if fault == "hang" else cluster.restart)("n2")
        wait_until(lambda: knows_leader(running, paths[0]), "stale reads are strong again")


@pytest.mark.extended
def test_a_write_whose_response_is_lost_is_never_reported_as_false(tmp_path):
    lost = []

    def should_lose(request: bytes) -> bool:
        if b"lose-always" in request or (b"lose-once" in request and not lost):
            lost.append(request)
            return True
        return False

    with (
        ClusterHarness(tmp_path, 1, replicas=1) as cluster,
        Relay(cluster.url("n1")) as relay,
        GatewayProcess([relay.address], *DEFAULT_TIMEOUT) as gateway,
        kvstore.connect(cluster.endpoints, timeout=60) as client,
    ):
        relay.fail_after(should_lose, times=inf)
        assert gateway.put("kv/a?cas=0", b"lose-once") is True
        assert len(lost) == 1
        unknown = gateway.send("PUT", "kv/b?cas=0", b"lose-always")
        assert (unknown.status, unknown.body.startswith(b"Outcome unknown")) == (500, True)
        assert client.get("b").value == b"lose-always"


def test_callers_get_only_the_permissions_of_the_gateways_token(tmp_path):
    (tmp_path / "root").write_text(ROOT_TOKEN)
    with ClusterHarness(tmp_path, 1, replicas=1, flags=["--root-token-file", str(tmp_path / "root")]) as cluster:
        cli = Cli(cluster.endpoints, {"KVSTORE_TOKEN": ROOT_TOKEN})
        token = cli("token", "create", "reader", "--allow", "read:app/").out.decode().strip()
        for key in ("app/a", "secret"):
            assert cli("put", key, "1").code == 0
        with GuardedGateway(cluster.endpoints, KVSTORE_TOKEN=token) as gateway:
            assert gateway.get("kv/?keys").json() == ["app/a"]
            assert gateway.get("status/leader").json() == f"127.0.0.1:{gateway.port}"
            assert gateway.get("status/peers").json() == [f"127.0.0.1:{gateway.port}"]
            for request in (("GET", "kv/secret"), ("PUT", "kv/app/a"), ("PUT", "session/create")):
                response = gateway.send(*request, headers={"Authorization": f"Bearer {ROOT_TOKEN}"})
                assert (response.status, response.body.startswith(b"Permission denied")) == (403, True)
            wait_until(lambda: "_consul/" in gateway.log(), "the gateway has named the missing permission")

        mixed = cli("token", "create", "mixed", "--allow", "read:app/", "--allow", "write:app/mine/").out.decode()
        assert cli("put", "app/mine/a", "1").code == 0
        with GuardedGateway(cluster.endpoints, KVSTORE_TOKEN=mixed.strip()) as gateway:
            partial = gateway.send("DELETE", "kv/app/?recurse")
            assert (partial.status, partial.body.startswith(b"Partial delete")) == (403, True), partial.body
            assert gateway.get("kv/app/?keys").json() == ["app/a"]
            assert gateway.send("DELETE", "kv/app/?recurse").body.startswith(b"Permission denied")
