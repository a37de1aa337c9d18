"""A cluster changes to TLS and tokens, and to another authority, while clients go on without an error."""

from __future__ import annotations

import ssl
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from typing import Any

import kvstore
from kvstore.tls.authority import Authority
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.steady_load import PAUSE_S, TIMEOUT_S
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


@contextmanager
def under_load(cluster: ClusterHarness, **credentials: Any) -> Iterator[None]:
    """Fails with the first error that a client meets."""
    over = threading.Event()

    def work(user: int) -> None:
        for number in count():
            client.put(f"{KEY}/{user}/{number}", VALUE)
            assert client.get(f"{KEY}/{user}/{number}").value == VALUE
            if over.wait(PAUSE_S):
                return

    with kvstore.connect(cluster.endpoints, timeout=TIMEOUT_S, **credentials) as client, ThreadPoolExecutor() as pool:
        users = [pool.submit(work, user) for user in range(3)]
        try:
            client.put(KEY, VALUE)
            yield
        finally:
            over.set()
        for user in users:
            user.result()


def roll(cluster: ClusterHarness, *flags: str) -> None:
    cluster.flags = list(flags)
    for name in cluster.names:
        assert cluster.terminate(name) == 0
        cluster.restart(name)


def test_from_plain_and_open_to_tls_and_tokens(tmp_path: Path) -> None:
    authority = Authority(tmp_path / "certs")
    root = tmp_path / "root"
    root.write_text("the-root-token-of-this-test")
    with RecordedCluster(tmp_path) as cluster:
        made = Cli(cluster.endpoints)("token", "create", "app", "--allow", "read:app/", "--allow", "write:app/")
        seen = cluster.relay.seen
        with under_load(cluster):
            assert (KEY.encode() in seen, VALUE in seen) == (True, True)
            roll(enable_tls(cluster, authority), "--allow-plaintext")
        seen.clear()
        with under_load(cluster, ca=authority.cert, token=made.out.decode().strip()):
            roll(cluster, "--root-token-file", str(root))
        assert seen
        assert (KEY.encode() in seen, VALUE in seen) == (False, False)
        with dial(cluster.http_address("n1"), cluster.tls) as connection:
            assert exchange(connection, encode_request(f"GET /v1/kv/{KEY}"))[0] == 401


def test_from_one_authority_to_another_and_to_a_certificate_that_expires(tmp_path: Path) -> None:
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

    def all_have_it() -> None:
        step = next(steps)
        for name in cluster.names:
            wait_for_log(cluster, name, "certificates were reloaded", 2 * step)
            wait_for_log(cluster, name, "reconnected to peer", step)

    with cluster, dial(cluster.http_address("n1"), cluster.tls) as of_old:
        assert exchange(of_old, encode_request("GET /livez"))[0] == 200
        trusted.write_bytes(both.read_bytes())
        all_have_it()
        with under_load(cluster, ca=both, cert=app.cert, key=app.key):
            (tmp_path / "next").symlink_to(new.folder)  # as Kubernetes does it
            (tmp_path / "next").replace(current)
            all_have_it()
            assert exchange(of_old, encode_request("GET /livez"))[0] == 200
            trusted.write_bytes(new.cert.read_bytes())
            all_have_it()
            with suppress(ssl.SSLEOFError):
                assert of_old.recv(1) == b""
        dial(cluster.http_address("n2"), client_context(new.cert, app)).close()
        let_expire(cluster, new)


def let_expire(cluster: ClusterHarness, authority: Authority) -> None:
    """n2 has called n1 under its last certificate, and must not go on taking it for a node that works."""
    lost = "no connection to peer"
    expired = "Certificate expired: this node's own certificate"
    before = cluster.log("n2").count(lost)
    lives_s = (2**power for power in count(1))
    ends = datetime.now(UTC)

    def is_cut() -> bool:
        nonlocal ends
        said = cluster.log("n1")
        is_taken = said.count(ends.replace(microsecond=0).isoformat()) == 2  # by both ports
        if not is_taken and datetime.now(UTC) > ends:  # a busy machine may miss the certificate's short life
            ends = authority.node("n1", days=next(lives_s) / 86_400).expires
        return expired in said

    wait_until(is_cut, "n1 to cut its links", 90)
    wait_for_log(cluster, "n2", lost, before + 1)
