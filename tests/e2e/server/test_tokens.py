"""Tokens live in the cluster: they are valid everywhere at once, and revoked everywhere, behind a partition too."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from tests.support.cluster_harness import wait_until
from tests.support.faulty_links import ProxiedCluster
from tests.support.http_client import Client
from tests.support.tokens import ROOT_TOKEN, call_with_token

PROMISED_S = 5.0
WEAK = "/v1/kv/none?consistency=weak"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProxiedCluster]:
    folder = tmp_path_factory.mktemp("tokens")
    (folder / "root").write_text(ROOT_TOKEN)
    with ProxiedCluster(folder, flags=["--root-token-file", str(folder / "root"), "--log-level", "debug"]) as nodes:
        yield nodes


def make(cluster: ProxiedCluster, name: str, **more: str) -> str:
    return call_with_token(
        cluster, "n1", ROOT_TOKEN, "POST", "/v1/tokens", name=name, allow=["read", "lock"], **more
    ).json()["token"]


def test_a_token_works_everywhere_at_once_outlives_all_nodes_and_is_written_nowhere(cluster: ProxiedCluster) -> None:
    token = make(cluster, "kept")
    assert [call_with_token(cluster, name, token, "GET", WEAK).status for name in cluster.names] == [404] * 3
    call_with_token(cluster, "n1", ROOT_TOKEN, "DELETE", f"/v1/tokens/{token}")
    cluster.kill(*cluster.names)
    written = b"".join(file.read_bytes() for file in cluster.directory.glob("n*/kvstore.db*"))
    written += "".join(map(cluster.log, cluster.names)).encode()
    for name in cluster.names:
        cluster.spawn(name)
    cluster.wait_ready()

    assert [text.encode() in written for text in ("kept", token, ROOT_TOKEN)] == [True, False, False]
    assert call_with_token(cluster, "n2", token, "GET", "/v1/kv").json() == {"keys": []}


def test_a_token_expires(cluster: ProxiedCluster) -> None:
    token = make(cluster, "brief", expires="200ms")
    wait_until(lambda: b"The token brief expired" in call_with_token(cluster, "n2", token, "GET", WEAK).body, "its end")
    headers = {"Authorization": f"Bearer {token}", "X-Requested-With": "a script"}
    with closing(Client(cluster.http_address("n2"))) as client:
        challenge = client.call("GET", WEAK, headers=headers).headers["www-authenticate"]
    assert challenge == 'Bearer realm="kvstore", error="invalid_token"'


def test_who_waits_for_a_lock_does_not_get_it_once_his_token_is_revoked(cluster: ProxiedCluster) -> None:
    token = make(cluster, "waiter")
    path = "/v1/locks/job"
    held = call_with_token(cluster, "n1", ROOT_TOKEN, "POST", path, owner="first", ttl="5m").json()["token"]
    with ThreadPoolExecutor() as pool, closing(Client(cluster.http_address("n1"))) as client:
        waiting = pool.submit(call_with_token, cluster, "n1", token, "POST", path, owner="second", wait="25s", ttl="5m")
        wait_until(
            lambda: call_with_token(cluster, "n1", ROOT_TOKEN, "GET", path).json()["waiters"], "the second to wait"
        )
        call_with_token(cluster, "n1", ROOT_TOKEN, "DELETE", "/v1/tokens/waiter")
        client.call("DELETE", path, headers={"Authorization": f"Bearer {ROOT_TOKEN}", "KV-Lock-Token": held})
        assert waiting.result().status == 401
    assert call_with_token(cluster, "n1", ROOT_TOKEN, "GET", path).code == "not-held"


def test_the_root_token_is_replaced_with_its_file(cluster: ProxiedCluster) -> None:
    for old, new in ((ROOT_TOKEN, ROOT_TOKEN.upper()), (ROOT_TOKEN.upper(), ROOT_TOKEN)):
        (cluster.directory / "root").write_text(new)
        for name in cluster.names:
            wait_until(lambda: call_with_token(cluster, name, old, "GET", WEAK).status == 401, "the old one's end")  # noqa: B023
            assert call_with_token(cluster, name, new, "GET", WEAK).status == 404


def test_a_node_that_is_cut_off_refuses_rather_than_guesses(cluster: ProxiedCluster) -> None:
    token = make(cluster, "revoked")
    assert call_with_token(cluster, "n3", token, "GET", WEAK).status == 404
    cluster.cut(["n3"], ["n1", "n2"])
    wait_until(
        lambda: call_with_token(cluster, "n1", ROOT_TOKEN, "DELETE", "/v1/tokens/revoked").status in (200, 404),
        "the revocation",
    )
    revoked_s = time.monotonic()

    def is_refused() -> bool:
        is_late = time.monotonic() > revoked_s + PROMISED_S  # when it is sent: a slow machine can't fail this
        statuses = [call_with_token(cluster, name, token, "GET", WEAK).status for name in ("n3", "n2")]
        assert not (is_late and 404 in statuses)
        return statuses == [503, 401]

    wait_until(is_refused, "all to refuse")
    assert "tokens" in cluster.unready_reason("n3")
    assert call_with_token(cluster, "n3", ROOT_TOKEN, "GET", WEAK).status == 404
    cluster.heal()
    cluster.wait_ready()
    assert call_with_token(cluster, "n3", token, "GET", WEAK).status == 401
