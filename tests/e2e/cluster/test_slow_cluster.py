"""A request that runs out of time blames overload if all nodes are up, and missing replicas otherwise."""

from contextlib import closing
from itertools import permutations
from pathlib import Path

import pytest

from kvstore.server.http.responses.failures import TOO_BUSY
from tests.support.cluster_harness import wait_until
from tests.support.faulty_links import ProxiedCluster
from tests.support.http_client import Client

pytestmark = [pytest.mark.cluster, pytest.mark.extended]


def test_timeouts_blame_overload_only_while_all_nodes_are_up(tmp_path: Path) -> None:
    with ProxiedCluster(tmp_path) as cluster, closing(Client(cluster.http_address("n1"))) as client:

        def failure(method: str, path: str) -> tuple[str, str, bool]:
            problem = client.call(method, f"/v1/kv{path}timeout=700ms", b"").json()
            return problem.get("code"), problem.get("outcome"), TOO_BUSY in problem.get("detail", "")

        cluster.change(list(permutations(cluster.names, 2)), delay_s=0.4)
        for path in ("/key?", "?snapshot=true&"):
            wait_until(
                lambda path=path: failure("GET", path) == ("timeout", "none", True), "the read to blame overload"
            )
        expected = ("overloaded", "not-applied", True), ("outcome-unknown", "unknown", True)
        wait_until(lambda: failure("PUT", "/key?") in expected, "the write to blame overload")

        cluster.cut(["n1"], ["n2", "n3"])
        wait_until(lambda: cluster.unready_reason("n1"), "n1 to be unready")
        assert failure("GET", "/key?") == ("quorum-unavailable", "none", False)
