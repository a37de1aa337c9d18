"""Fixtures and pytest hooks for the end-to-end tests, which start real node processes."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster_harness import ClusterHarness
from tests.support.dev_runner import Dev
from tests.support.http_client import Client, clients_for
from tests.support.ports import PortBlock


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Give every end-to-end test the `cluster` marker."""
    for item in items:
        if "tests/e2e/" in item.path.as_posix():
            item.add_marker(pytest.mark.cluster)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    """Add the last log lines of each node to the report of a failed test."""
    report: Any = yield
    if report.failed:
        for value in getattr(item, "funcargs", {}).values():
            if isinstance(value, ClusterHarness):
                report.sections.append(("node logs", value.logs()))
    return report


@pytest.fixture(scope="module")
def cluster3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    """Start three nodes that the tests of one module share. Each test must leave all nodes running and ready."""
    with ClusterHarness(tmp_path_factory.mktemp("cluster3")) as cluster:
        yield cluster


@pytest.fixture
def clients(cluster3: ClusterHarness) -> Iterator[dict[str, Client]]:
    """Yield an HTTP client for each node of `cluster3`, by node name."""
    with clients_for(cluster3) as opened:
        yield opened


@pytest.fixture
def ports() -> Iterator[PortBlock]:
    """Reserve a block of ports for a test that starts its own processes."""
    block = PortBlock()
    yield block
    block.release()


@pytest.fixture
def dev(tmp_path: Path, ports: PortBlock) -> Iterator[Dev]:
    """Yield a `kvstore dev` runner for the test to start, and kill all its processes after the test."""
    dev = Dev(tmp_path / "data", ports.base)
    yield dev
    dev.close()
