"""Tests that a cluster removes expired tokens, but never because of one wrong clock."""

from pathlib import Path

import pytest

from kvstore.server.auth.expiry import DAY_MS
from tests.e2e.cluster.skewed_cluster import SkewedCluster
from tests.support.cluster_harness import wait_until
from tests.support.tokens import call_with_token


@pytest.mark.extended
def test_tokens_are_removed_by_the_time_of_the_majority(tmp_path: Path) -> None:
    with SkewedCluster(tmp_path) as cluster:
        for name, expires in {"day": "1d", "quarter": "90d"}.items():
            assert call_with_token(cluster, "n1", "", "POST", "/v1/tokens", name=name, expires=expires).status == 201
        for name, days in {"n1": 200, "n2": 10, "n3": 10}.items():
            cluster.set_clock_offset(name, days * DAY_MS)
        wait_until(lambda: "removed expired access tokens" in "".join(map(cluster.log, cluster.names)), "the sweep")
        listed = call_with_token(cluster, "n2", "", "GET", "/v1/tokens").body
        assert (b'"day"' in listed, b'"quarter"' in listed) == (False, True)
