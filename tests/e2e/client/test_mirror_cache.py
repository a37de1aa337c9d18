"""Mirrors that start from their cache file, or must not, while a real store is unavailable or slow."""

import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack
from math import inf
from pathlib import Path

import pytest

import kvstore
from tests.e2e.client.test_mirror_faults import connect, token_command
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.etcd import EtcdCluster
from tests.support.mirrors import texts
from tests.support.relay import Relay, http_error
from tests.support.tokens import ROOT_TOKEN

pytestmark = [pytest.mark.extended, pytest.mark.alone]

START_S_MAX = 3.5
"""Two seconds, and a margin for a busy machine."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    directory = tmp_path_factory.mktemp("cluster")
    (directory / "root").write_text(ROOT_TOKEN)
    with ClusterHarness(directory, flags=["--root-token-file", str(directory / "root")]) as cluster:
        yield cluster


@pytest.fixture(scope="module", params=["cluster", "etcd"])
def address(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    if request.param == "cluster":
        yield request.getfixturevalue("cluster").url("n1")
    else:
        with EtcdCluster(tmp_path_factory.mktemp("etcd"), 1) as etcd:
            yield etcd.address


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "cache"


def save_and_change(address: str | list[str], path: Path, token: str = ROOT_TOKEN) -> None:
    with connect(address) as db, connect(address, token) as client:
        db.put("app/key", "saved")
        client.mirror("app/", cache_file=path).close()
        db.put("app/key", "new")


def start_in_outage(client: kvstore.Client, path: Path) -> kvstore.Mirror:
    began_s = time.monotonic()
    mirror = client.mirror("app/", cache_file=path)
    assert (texts(mirror), mirror.age) == ({"app/key": "saved"}, inf)
    assert time.monotonic() - began_s < START_S_MAX
    return mirror


@pytest.mark.parametrize("fault", ["hung", 404, 502, 503])
def test_mirror_starts_behind_a_failing_proxy_and_catches_up(address: str, path: Path, fault: str | int) -> None:
    with Relay(address) as relay:
        save_and_change(relay.address, path)
        if fault == "hung":
            relay.is_open.clear()
        else:
            relay.fail_all(http_error(fault, "<html>No server is available.</html>"))
        with connect(relay.address, routing=True, follow_members=fault == "hung") as client:
            mirror = start_in_outage(client, path)
            relay.heal()
            wait_until(lambda: texts(mirror) == {"app/key": "new"}, "the mirror to catch up")


@pytest.mark.parametrize("fault", ["refused", "dropped"])
def test_mirror_starts_if_it_cannot_connect(address: str, path: Path, fault: str) -> None:
    with Relay(address) as relay:
        save_and_change(relay.address, path)
    with ExitStack() as stack, connect(relay.address) as client:
        if fault == "dropped":  # The kernel ignores connection attempts while the backlog is full.
            target = "127.0.0.1", int(relay.address.rpartition(":")[2])
            stack.enter_context(socket.create_server(target, backlog=0))
            stack.enter_context(socket.create_connection(target))
        start_in_outage(client, path)


def test_slow_store_is_not_an_outage(address: str, path: Path) -> None:
    with Relay(address) as relay:
        save_and_change(relay.address, path)
        relay.delay_s = 0.2 if address.startswith("etcd") else 0.65  # Either load then takes about two seconds.
        with connect(relay.address) as client:
            assert texts(client.mirror("app/", cache_file=path)) == {"app/key": "new"}


def test_mirror_uses_the_file_only_without_a_quorum(cluster: ClusterHarness, path: Path) -> None:
    save_and_change(cluster.endpoints, path)
    saved = path.read_bytes()
    with ExitStack() as stack:
        cluster.pause("n1")
        stack.callback(cluster.resume, "n1")
        with connect(cluster.endpoints) as client:
            assert texts(client.mirror("app/", cache_file=path)) == {"app/key": "new"}
        path.write_bytes(saved)
        cluster.pause("n2")
        stack.callback(cluster.resume, "n2")
        with connect(cluster.endpoints[::-1]) as client:
            start_in_outage(client, path)


def test_file_is_not_used_with_a_rejected_token(cluster: ClusterHarness, path: Path) -> None:
    def is_withdrawn() -> bool:
        try:
            mirror.get("app/key")
        except kvstore.NotAllowed:
            return True
        return False

    token, calls = token_command(cluster, "create", "app", "--allow=read:app/"), []
    with Relay(cluster.url("n1")) as relay, connect(relay.address, token) as client:
        save_and_change(relay.address, path, token)
        assert token.encode() not in path.read_bytes()
        token_command(cluster, "revoke", "app")
        relay.fail_all(http_error(503))
        mirror = start_in_outage(client, path)
        relay.heal()
        wait_until(is_withdrawn, "the mirror to learn of the revocation")
        with pytest.raises(kvstore.NotAllowed):
            client.mirror("app/", cache_file=path, initial=True, on_change=lambda *change: calls.append(change))
    assert not calls


def test_default_mirror_starts_from_the_file_of_one_that_was_not_atomic(cluster: ClusterHarness, path: Path) -> None:
    with Relay(cluster.url("n1")) as relay, connect(relay.address) as client:
        client.put("plain/key", "saved")
        client.mirror("plain/", cache_file=path, atomic=False).close()
        relay.fail_all(http_error(503))
        assert texts(client.mirror("plain/", cache_file=path)) == {"plain/key": "saved"}


def test_file_survives_a_rotated_secret(cluster: ClusterHarness, path: Path) -> None:
    with Relay(cluster.url("n1")) as relay:
        save_and_change(relay.address, path, token_command(cluster, "create", "rotated", "--allow=read:app/"))
    with connect(relay.address, token_command(cluster, "rotate", "rotated")) as client:
        start_in_outage(client, path)


@pytest.mark.parametrize("atomic", [False, True])
def test_narrower_token_sees_only_its_own_keys(cluster: ClusterHarness, path: Path, atomic: bool) -> None:
    token, keys = token_command(cluster, "create", f"narrow{atomic:d}", "--allow=read:team/public/"), []
    with connect(cluster.endpoints) as db, connect(cluster.endpoints, token) as client:
        db.txn([kvstore.Put("team/public/key", "1"), *(kvstore.Put(f"team/secret{n}", "1") for n in range(30))])
        db.mirror("team/", cache_file=path, atomic=atomic).close()
        mirror = client.mirror(
            "team/", cache_file=path, atomic=atomic, initial=True, on_change=lambda key, *_: keys.append(key)
        )
        wait_until(lambda: keys, "the initial call")
        assert list(mirror) == keys == ["team/public/key"]


def test_file_of_another_source_is_ignored(cluster: ClusterHarness, path: Path, caplog) -> None:
    with Relay(cluster.url("n1")) as relay, Relay(cluster.url("n1")) as other:
        save_and_change(relay.address, path)
    for address, namespace, prefix in (
        (other.address, "", "app/"),
        (relay.address, "", "app/k"),
        (relay.address, "app/", ""),
        (relay.address, "tenant/", "app/"),
    ):
        caplog.clear()
        with connect(address, timeout=0.2) as client, pytest.raises(kvstore.NoNodeReachable):
            (client.namespace(namespace) if namespace else client).mirror(prefix, cache_file=path)
        assert "belongs to another address or prefix" in caplog.text


def test_initial_calls_of_a_bounded_mirror_wait_for_the_store(address: str, path: Path) -> None:
    calls = []
    with Relay(address) as relay:
        save_and_change(relay.address, path)
        relay.fail_all(http_error(503, "<html>No server is available.</html>"))
        with connect(relay.address) as client:
            mirror = client.mirror(
                "app/", cache_file=path, max_staleness=10, initial=True, on_change=lambda *call: calls.append(call)
            )
            relay.heal()
            wait_until(lambda: calls, "the initial call")
            assert calls == [("app/key", None, mirror["app/key"])]
