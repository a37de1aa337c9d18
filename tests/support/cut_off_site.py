"""A cluster with access tokens, whose node n1 a test cuts off by pausing or killing the other two nodes."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.tokens import ROOT_TOKEN, call_with_token

FAULTS = ("hang", "die")


@contextmanager
def sites_with_offline_token(directory: Path) -> Iterator[tuple[ClusterHarness, str]]:
    """Yield three nodes in three zones, and a token for all keys that n1 accepts without a quorum."""
    (directory / "root").write_text(ROOT_TOKEN)
    with ClusterHarness(directory, zones="abc", flags=["--root-token-file", str(directory / "root")]) as cluster:
        wanted = {"name": "app", "allow": ["read", "write"], "offline": "24h"}
        token = call_with_token(cluster, "n1", ROOT_TOKEN, "POST", "/v1/tokens", **wanted).json()["token"]
        wait_until(lambda: call_with_token(cluster, "n1", token, "GET", "/v1/whoami").status == 200, "the new token")
        yield cluster, token


def cut_off_n1(cluster: ClusterHarness, fault: str) -> None:
    for name in cluster.others("n1"):
        (cluster.pause if fault == "hang" else cluster.kill)(name)
