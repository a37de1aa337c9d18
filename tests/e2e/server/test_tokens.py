"""Tests that creating or revoking an access token takes effect on all nodes, even during a network partition."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from tests.support.cluster_harness import wait_until
from tests.support.faulty_links import ProxiedCluster
from tests.support.http_client import Client
from tests.support.tokens import ROOT_TOKEN, call_with_token

REVOCATION_DELAY_MAX_S = 5.0
"""The documented limit on how long any node may still accept a revoked token."""
WEAK_READ_PATH = "/v1/kv/none?consistency=weak"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProxiedCluster]:
    directory = tmp_path_factory.mktemp("tokens")
    (directory / "root").write_text(ROOT_TOKEN)
    with ProxiedCluster(
        directory, flags=["--root-token-file", str(directory / "root"), "--log-level", "debug"]
    ) as nodes:
        yield nodes


def create_token(cluster: ProxiedCluster, name: str, **more: str) -> str:
    return call_with_token(
        cluster, "n1", ROOT_TOKEN, "POST", "/v1/tokens", name=name, allow=["read", "lock"], **more
    ).json()["token"]


def test_token_works_on_all_nodes_survives_a_crash_and_is_never_stored_in_plain_text(cluster: ProxiedCluster) -> None:
    token = create_token(cluster, "kept")
    assert [call_with_token(cluster, name, token, "GET", WEAK_READ_PATH).status for name in cluster.names] == [404] * 3
    call_with_token(cluster, "n1", ROOT_TOKEN, "DELETE", f"/v1/tokens/{token}")
    cluster.kill(*cluster.names)
    written = b"".join(file.read_bytes() for file in cluster.directory.glob("n*/kvstore.db*"))
    written += "".join(map(cluster.log, cluster.names)).encode()
    for name in cluster.names:
        cluster.spawn(name)
    cluster.wait_ready()

    assert [text.encode() in written for text in ("kept", token, ROOT_TOKEN)] == [True, False, False]
    assert call_with_token(cluster, "n2", token, "GET", "/v1/kv").json() == {"keys": []}


def test_expired_token_is_rejected(cluster: ProxiedCluster) -> None:
    token = create_token(cluster, "brief", expires="200ms")
    wait_until(
        lambda: b"token brief expired" in call_with_token(cluster, "n2", token, "GET", WEAK_READ_PATH).body,
        "the token to expire",
    )
    headers = {"Authorization": f"Bearer {token}", "X-Requested-With": "a script"}
    with closing(Client(cluster.http_address("n2"))) as client:
        challenge = client.call("GET", WEAK_READ_PATH, headers=headers).headers["www-authenticate"]
    assert challenge == 'Bearer realm="kvstore", error="invalid_token"'


def test_lock_waiter_whose_token_is_revoked_does_not_get_the_lock(cluster: ProxiedCluster) -> None:
    token = create_token(cluster, "waiter")
    path = "/v1/locks/job"
    held = call_with_token(cluster, "n1", ROOT_TOKEN, "POST", path, owner="first", ttl="5m").json()["token"]
    with ThreadPoolExecutor() as pool, closing(Client(cluster.http_address("n1"))) as client:
        waiting = pool.submit(call_with_token, cluster, "n1", token, "POST", path, owner="second", wait="25s", ttl="5m")
        wait_until(
            lambda: call_with_token(cluster, "n1", ROOT_TOKEN, "GET", path).json()["waiters"],
            "the second owner to be queued",
        )
        call_with_token(cluster, "n1", ROOT_TOKEN, "DELETE", "/v1/tokens/waiter")
        client.call("DELETE", path, headers={"Authorization": f"Bearer {ROOT_TOKEN}", "KV-Lock-Token": held})
        assert waiting.result().status == 401
    assert call_with_token(cluster, "n1", ROOT_TOKEN, "GET", path).code == "not-held"


def test_root_token_is_reloaded_when_its_file_changes(cluster: ProxiedCluster) -> None:
    for old, new in ((ROOT_TOKEN, ROOT_TOKEN.upper()), (ROOT_TOKEN.upper(), ROOT_TOKEN)):
        (cluster.directory / "root").write_text(new)
        for name in cluster.names:
            wait_until(
                lambda name=name, old=old: call_with_token(cluster, name, old, "GET", WEAK_READ_PATH).status == 401,
                "the old root token to be rejected",
            )
            assert call_with_token(cluster, name, new, "GET", WEAK_READ_PATH).status == 404


@pytest.mark.extended
def test_partitioned_node_rejects_tokens_that_it_cannot_verify(cluster: ProxiedCluster) -> None:
    token = create_token(cluster, "revoked")
    assert call_with_token(cluster, "n3", token, "GET", WEAK_READ_PATH).status == 404
    cluster.cut(["n3"], ["n1", "n2"])
    wait_until(
        lambda: call_with_token(cluster, "n1", ROOT_TOKEN, "DELETE", "/v1/tokens/revoked").status in (200, 404),
        "the revocation",
    )
    revoked_s = time.monotonic()

    def is_rejected() -> bool:
        # The time is taken before the requests are sent, so that a slow machine cannot fail the assertion.
        is_late = time.monotonic() > revoked_s + REVOCATION_DELAY_MAX_S
        statuses = [call_with_token(cluster, name, token, "GET", WEAK_READ_PATH).status for name in ("n3", "n2")]
        assert not (is_late and 404 in statuses)
        return statuses == [503, 401]

    wait_until(is_rejected, "n2 and n3 to reject the token")
    assert "tokens" in cluster.unready_reason("n3")
    assert call_with_token(cluster, "n3", ROOT_TOKEN, "GET", WEAK_READ_PATH).status == 404
    cluster.heal()
    cluster.wait_ready()
    assert call_with_token(cluster, "n3", token, "GET", WEAK_READ_PATH).status == 401
