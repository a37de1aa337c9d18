"""A forced recovery does not bring back a token whose revocation the surviving members have missed."""

from contextlib import closing

import pytest

import kvstore
from tests.e2e.cluster.test_forced_recovery import TOKEN, cluster_with_tokens, is_listening
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import Client

pytestmark = pytest.mark.extended


def status_for(cluster: ClusterHarness, secret: str) -> int:
    with closing(Client(cluster.http_address("n1"))) as client:
        return client.call("GET", "/v1/kv/key", None, {"Authorization": f"Bearer {secret}"}).status


@pytest.mark.parametrize("keep_tokens", [False, True])
def test_survivor_that_missed_a_revocation(tmp_path, keep_tokens) -> None:
    with cluster_with_tokens(tmp_path, 3) as cluster:
        cli = Cli([cluster.url("n1")], {"KVSTORE_TOKEN": TOKEN})
        leaked, shop = (
            cli("token", "create", name, "--allow", "read", "-o", "json").json()["token"] for name in ("leaked", "shop")
        )
        with kvstore.connect(cluster.url("n1"), token=TOKEN, timeout=30) as db:
            db.put("key", "value", w="all")
        assert status_for(cluster, leaked) == 200
        assert cli("repair").code == 0
        cluster.terminate("n1")
        assert Cli([cluster.url("n2")], {"KVSTORE_TOKEN": TOKEN})("token", "revoke", "leaked").code == 0
        cluster.kill("n2", "n3")
        cluster.spawn("n1")
        wait_until(lambda: is_listening(cluster, "n1"), "n1 to respond")

        seen = set()
        with cli.started("cluster", "recover", "--accept-data-loss", *["--keep-tokens"] * keep_tokens) as command:
            while command.poll() is None:
                seen.add(status_for(cluster, leaked))
            output, _ = command.communicate()
        assert command.returncode == 0
        assert (b"kvstore token extend NAME" in output) != keep_tokens
        if not keep_tokens:
            assert 200 not in seen
            wait_until(lambda: status_for(cluster, shop) == 401, "the token to be rejected")
            assert cli("token", "extend", "shop", "--expires", "90d").code == 0
        wait_until(lambda: status_for(cluster, shop) == 200, "the token to work")
        assert status_for(cluster, leaked) == (200 if keep_tokens else 401)
