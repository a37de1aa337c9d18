"""Compares the gateway with a real Consul for a few hundred random steps."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.consul.differential.run import start_run
from tests.support.cluster_harness import ClusterHarness
from tests.support.consul_agent import ConsulAgent

STEPS_MAX = 3_000


@pytest.fixture(scope="module")
def consul(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ConsulAgent]:
    """Start a Consul agent. Its lock-delays outlast a test, so each test needs its own seed, which names its keys."""
    with ConsulAgent(tmp_path_factory.mktemp("consul")) as agent:
        yield agent


def compare(consul: ConsulAgent, endpoints: list[str], seed: int, steps: int) -> None:
    """Run at least this many steps without a difference, and more until every required outcome has occurred."""
    with start_run(seed, consul, endpoints) as run:
        for number in range(STEPS_MAX):
            if number >= steps and not run.missing_outcomes():
                break
            run.step()
        run.compare_final_state()
    assert not run.missing_outcomes()


def test_gateway_on_a_file_responds_like_consul(consul: ConsulAgent, tmp_path: Path) -> None:
    compare(consul, [f"file:{tmp_path / 'store.db'}"], seed=3, steps=400)


def test_gateway_on_a_cluster_responds_like_consul(consul: ConsulAgent, cluster3: ClusterHarness) -> None:
    compare(consul, cluster3.endpoints, seed=2, steps=200)
