"""Fixtures of the command-line tests."""

from collections.abc import Iterator

import pytest

from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness
from tests.support.etcd import EtcdCluster


@pytest.fixture(scope="module")
def cli(cluster3: ClusterHarness) -> Cli:
    """Return a command-line runner for the module's three-node cluster."""
    return Cli(cluster3.endpoints)


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    """Run an etcd cluster of three members for the module."""
    with EtcdCluster(tmp_path_factory.mktemp("etcd")) as cluster:
        yield cluster
