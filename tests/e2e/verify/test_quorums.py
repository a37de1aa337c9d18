"""The quorums workload of `kvstore verify` tells a cluster that keeps the rule for R + W > N from one that does not."""

import asyncio
from itertools import permutations, starmap
from pathlib import Path

import pytest

from kvstore.tools.verify.judge import judge
from kvstore.tools.verify.load import LoadGenerator
from kvstore.tools.verify.plan import RunPlan
from kvstore.tools.verify.verdict import CheckResult, Verdict
from kvstore.tools.verify.workloads.worker import Workload, WorkloadClient
from tests.e2e.cluster.mixed_cluster import MixedCluster, unpack_release
from tests.e2e.verify.campaign import SilentProgress
from tests.support.faulty_links import ProxiedCluster

pytestmark = [pytest.mark.cluster, pytest.mark.extended]

DELAY_S = 0.03
"""With this delay between nodes, a read that follows a write at once arrives before the write has spread."""


class ProxiedMixedCluster(ProxiedCluster, MixedCluster):
    """Nodes of an older release with proxies between them."""


async def run_steps(cluster: ProxiedCluster, directory: Path, steps: int, wanted: str = "") -> CheckResult:
    """Run the given number of steps in each of six clients, and check the history.

    Stop early at a violation whose message contains `wanted`.
    """

    async def run(workload: Workload, worker: WorkloadClient) -> None:
        for step in range(steps):
            await workload.step(worker)
            if step % 10 == 9 and any(wanted in each.message for each in judge(load.history()).findings):
                return

    cluster.change(permutations(cluster.names, 2), delay_s=DELAY_S)
    plan = RunPlan(directory, 0, workloads=["quorums"], concurrency=6)
    async with LoadGenerator(plan, {name: cluster.url(name) for name in cluster.names}) as load:
        await load.set_up(SilentProgress())
        await asyncio.gather(*starmap(run, load._workers))
        assert not await load.finish()
        return judge(load.history())


async def test_release_whose_reads_miss_deferred_writes_is_violated(tmp_path: Path) -> None:
    with ProxiedMixedCluster(tmp_path, unpack_release("ac93259", tmp_path), "kvstore") as cluster:
        result = await run_steps(cluster, tmp_path, 150, "acknowledged with w=1")
    assert any("acknowledged with w=1" in finding.message for finding in result.findings)


@pytest.mark.parametrize(("nodes", "replicas"), [(3, 3), (3, 2), (5, 3), (5, 5)])
async def test_distant_nodes_keep_the_rule(tmp_path: Path, nodes: int, replicas: int) -> None:
    with ProxiedCluster(tmp_path, nodes, replicas=replicas) as cluster:
        result = await run_steps(cluster, tmp_path, 40)
    assert result.verdict is Verdict.VALID, result.findings
