"""Tests that a node without a majority follows the consistency settings of policies, also after a restart."""

import shutil
from contextlib import closing, suppress
from pathlib import Path

import pytest

from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import Client, NoResponse
from tests.support.tokens import ROOT_TOKEN, call_with_token

POLICIES = {
    "cart/": {"consistency": "weak"},
    "stock/": {"writes_need": "strong"},
    "orders/": {"consistency": "eventual", "writes_need": "quorum"},
}


@pytest.mark.extended
def test_policies_hold_at_a_node_that_is_cut_off_or_has_restarted_alone(tmp_path: Path) -> None:
    (tmp_path / "root").write_text(ROOT_TOKEN)
    with ClusterHarness(tmp_path, flags=["--root-token-file", str(tmp_path / "root")]) as cluster:
        options = {"name": "shop", "allow": ["read", "write"], "offline": "24h"}
        token = call_with_token(cluster, "n1", ROOT_TOKEN, "POST", "/v1/tokens", **options).json()["token"]

        def status(method: str, target: str) -> int:
            with closing(Client(cluster.http_address("n1"))) as client:
                return client.call(method, f"/v1/{target}", None, {"Authorization": f"Bearer {token}"}).status

        def is_listening() -> bool:
            with suppress(NoResponse):
                return bool(status("GET", "whoami"))
            return False

        def check() -> None:
            wait_until(lambda: status("PUT", "kv/cart/1") == 200, "a write at the prefix's default level")
            assert [status("GET", "kv/cart/1"), status("POST", "incr/cart/n"), status("GET", "kv?prefix=cart/")] == [
                200
            ] * 3
            for target in ("stock/1?consistency=weak", "stock/1?consistency=eventual", "orders/1?w=1"):
                assert [status("PUT", f"kv/{target}"), status("POST", f"incr/{target}")] == [400, 400], target
            assert status("DELETE", "kv?all=true&consistency=weak") == 400
            for key in ("stock/1", "orders/1"):
                assert status("PUT", f"kv/{key}?timeout=500ms") in (503, 504), key
            assert status("GET", "kv/stock/1?consistency=weak") == 404

        assert status("GET", "whoami") == 200
        for prefix, settings in POLICIES.items():
            assert (
                call_with_token(cluster, "n2", ROOT_TOKEN, "PUT", f"/v1/policies?prefix={prefix}", **settings).status
                == 200
            )
        cluster.kill("n2", "n3")
        wait_until(lambda: cluster.unready_reason("n1"), "n1 to notice that it is alone")
        check()
        cluster.kill("n1")
        cluster.spawn("n1")
        wait_until(is_listening, "n1 to listen")
        check()


@pytest.mark.extended
def test_member_with_a_new_data_directory_refuses_weak_writes_until_it_has_the_policies(tmp_path: Path) -> None:
    (tmp_path / "root").write_text(ROOT_TOKEN)
    with ClusterHarness(tmp_path, flags=["--root-token-file", str(tmp_path / "root")]) as cluster:

        def status(node: str, method: str, target: str, **body: object) -> int:
            return call_with_token(cluster, node, ROOT_TOKEN, method, f"/v1/{target}", **body).status

        assert status("n1", "PUT", "policies?prefix=stock/", writes_need="strong") == 200
        assert status("n1", "PUT", "kv/stock/1?w=all", left=5) == 200
        cluster.kill("n2", "n3")
        shutil.rmtree(cluster.data("n3"))
        cluster.spawn("n3")
        wait_until(lambda: "recovering" in str(cluster.unready_reason("n3")), "n3 to learn that it has lost its data")
        for level in ("weak", "eventual"):
            for method, route in (("PUT", "kv"), ("DELETE", "kv"), ("POST", "append")):
                assert status("n3", method, f"{route}/stock/1?consistency={level}&timeout=1s") == 503, (level, method)

        cluster.spawn("n2")
        cluster.wait_ready()
        wait_until(lambda: status("n3", "PUT", "kv/cart/1?consistency=weak") == 200, "n3 to accept a weak write")
        assert status("n3", "PUT", "kv/stock/1?consistency=weak") == 400
        assert call_with_token(cluster, "n1", ROOT_TOKEN, "GET", "/v1/kv/stock/1").json() == {"left": 5}
