"""Fixtures for the tests that run third-party programs on the Consul gateway."""

from collections.abc import Iterator

import pytest

from tests.e2e.consul.programs.deployment import Deployment, running_deployment, secured_cluster
from tests.e2e.consul.programs.postgres import PostgresHome, postgres_home
from tests.support.cluster_harness import ClusterHarness
from tests.support.requirements import require_program

# The programs are session fixtures, so that a test is skipped before its cluster starts.


@pytest.fixture(scope="session")
def consul_program() -> str:
    return require_program("consul")


@pytest.fixture(scope="session")
def tofu_program() -> str:
    return require_program("tofu")


@pytest.fixture(scope="session")
def traefik_program() -> str:
    return require_program("traefik")


@pytest.fixture(scope="session")
def vault_program() -> str:
    return require_program("vault")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    """Start the cluster that the tests of one module share. The report of a failed test includes its logs."""
    with secured_cluster(tmp_path_factory.mktemp("cluster")) as started:
        yield started


@pytest.fixture(scope="module")
def deployment(cluster: ClusterHarness) -> Iterator[Deployment]:
    """Start the two gateways that the tests of one module share."""
    with running_deployment(cluster) as started:
        yield started


@pytest.fixture
def home() -> Iterator[PostgresHome]:
    """Yield a directory in which Patroni can run PostgreSQL."""
    with postgres_home() as created:
        yield created
