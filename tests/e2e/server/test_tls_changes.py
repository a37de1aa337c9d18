"""Tests that a cluster can switch to TLS and tokens, and to another CA, without any client error."""

import ssl
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore.tls.authority import Authority
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness
from tests.support.steady_load import TIMEOUT_S
from tests.support.tls_cluster import (
    RecordedCluster,
    client_context,
    dial,
    enable_tls,
    encode_request,
    exchange,
    wait_for_log,
)

KEY = "app/salaries"
VALUE = b"nobody else's business"
PAUSE_S = 0.03
"""The pause between two steps of a client, which leaves processor time for other tests."""


@contextmanager
def under_load(cluster: ClusterHarness, **credentials: Any) -> Iterator[None]:
    """Keep writing and reading during the `with` block, and then raise any error that a client got."""
    stopped = threading.Event()

    def work(worker: int) -> None:
        for number in count():
            client.put(f"{KEY}/{worker}/{number}", VALUE)
            assert client.get(f"{KEY}/{worker}/{number}").value == VALUE
            if stopped.wait(PAUSE_S):
                return

    with kvstore.connect(cluster.endpoints, timeout=TIMEOUT_S, **credentials) as client, ThreadPoolExecutor() as pool:
        workers = [pool.submit(work, worker) for worker in range(3)]
        try:
            client.put(KEY, VALUE)
            yield
        finally:
            stopped.set()
        for worker in workers:
            worker.result()


def rolling_restart(cluster: ClusterHarness, *flags: str) -> None:
    """Restart the nodes one at a time with these flags."""
    cluster.flags = list(flags)
    for name in cluster.names:
        assert cluster.terminate(name) == 0
        cluster.restart(name)


@pytest.mark.extended
def test_rolling_switch_to_tls_and_tokens_causes_no_client_errors(tmp_path: Path) -> None:
    ca = Authority(tmp_path / "certs")
    root = tmp_path / "root"
    root.write_text("the-root-token-of-this-test")
    with RecordedCluster(tmp_path) as cluster:
        created = Cli(cluster.endpoints)("token", "create", "app", "--allow", "read:app/", "--allow", "write:app/")
        with under_load(cluster):
            seen = cluster.take_traffic()
            assert (KEY.encode() in seen, VALUE in seen) == (True, True)
            rolling_restart(enable_tls(cluster, ca), "--allow-plaintext")
        cluster.take_traffic()
        with under_load(cluster, ca=ca.cert, token=created.out.decode().strip()):
            rolling_restart(cluster, "--root-token-file", str(root))
        seen = cluster.take_traffic()
        assert seen
        assert (KEY.encode() in seen, VALUE in seen) == (False, False)
        with dial(cluster.http_address("n1"), cluster.tls) as connection:
            assert exchange(connection, encode_request(f"GET /v1/kv/{KEY}"))[0] == 401


@pytest.mark.extended
def test_ca_rotation_causes_no_client_errors_and_an_expired_certificate_closes_peer_links(tmp_path: Path) -> None:
    old = Authority(tmp_path / "old")
    new = Authority(tmp_path / "new")
    both = tmp_path / "both.pem"
    trusted = tmp_path / "trusted.pem"
    current = tmp_path / "current"
    both.write_bytes(old.cert.read_bytes() + new.cert.read_bytes())
    trusted.write_bytes(old.cert.read_bytes())
    current.symlink_to(old.folder)
    cluster = enable_tls(ClusterHarness(tmp_path, 2, replicas=2), Authority(current))
    for name in cluster.names:
        cluster.node_flags[name] += ["--peer-tls-ca", str(trusted), "--tls-client-ca", str(trusted)]
        new.node(name)
    app = new.client("app")
    steps = count(1)

    def wait_for_reload() -> None:
        step = next(steps)
        for name in cluster.names:
            wait_for_log(cluster, name, "certificates were reloaded", 2 * step)
            wait_for_log(cluster, name, "reconnected to peer", step)

    with cluster, dial(cluster.http_address("n1"), cluster.tls) as old_connection:
        assert exchange(old_connection, encode_request("GET /livez"))[0] == 200
        trusted.write_bytes(both.read_bytes())
        wait_for_reload()
        with under_load(cluster, ca=both, cert=app.cert, key=app.key):
            (tmp_path / "next").symlink_to(new.folder)  # Kubernetes updates a mounted secret this way.
            (tmp_path / "next").replace(current)
            wait_for_reload()
            assert exchange(old_connection, encode_request("GET /livez"))[0] == 200
            trusted.write_bytes(new.cert.read_bytes())
            wait_for_reload()
            with suppress(ssl.SSLEOFError):
                assert old_connection.recv(1) == b""
        dial(cluster.http_address("n2"), client_context(new.cert, app)).close()
        check_certificate_expiry(cluster, new)


def check_certificate_expiry(cluster: ClusterHarness, ca: Authority) -> None:
    """Let n1's certificate expire, and check that n2 loses its existing connection to n1."""
    lost = "no connection to peer"
    expired = "Certificate expired: this node's own certificate"
    before = cluster.log("n2").count(lost)
    ca.node("n1", days=6 / 86_400)
    wait_for_log(cluster, "n1", expired)
    wait_for_log(cluster, "n2", lost, before + 1)
