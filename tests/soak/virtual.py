"""Soaks three nodes in this process for a year of virtual time, and checks all their tables on disk and in memory."""

import argparse
import asyncio
import logging
import sys

import structlog

from tests.soak.disk import measure_disk
from tests.soak.memory import measure_memory
from tests.soak.rounds import Sample, run_rounds
from tests.soak.verdict import report
from tests.soak.workload import Workload
from tests.specification.stores.environments import product_modules
from tests.specification.stores.sizes import set_constant
from tests.specification.stores.targets import Cluster
from tests.specification.stores.virtual import VirtualEnvironment

DAYS = 365
NODE_PACKAGES = ("kvstore.server", "kvstore.cluster", "kvstore.storage", "kvstore.api")
LOWERED_LIMITS = {
    ("cluster.model.erasures", "ERASURES_BYTES_MAX"): 512,
    ("cluster.model.policies", "ENDED_PERIODS_MAX"): 2,
    ("cluster.replica.record_cache", "STALE_KEYS_MAX"): 2,
    ("cluster.snapshots.marks", "DROPPED_NAMES_MAX"): 2,
    ("cluster.watching.feed", "LAST_EVENTS_MAX"): 16,
    ("server.http.connections.header_cache", "ENTRIES_MAX"): 4,
    ("server.http.parsing.parameters", "CACHED_QUERIES_MAX"): 2,
}
"""The limits of tables that the few requests of this soak would not fill. Each must level off at its limit."""


class VirtualCluster(Cluster):
    def move_wall_clock(self, seconds: float) -> None:
        self.environment.move_wall_clock(seconds)

    def measure(self) -> dict[str, int]:
        modules = (module for module in product_modules() if module.__name__.startswith(NODE_PACKAGES))
        variables = {
            f"{module.__name__}.{name}": value
            for module in modules
            for name, value in vars(module).items()
            if not name.startswith("__")
        }
        sizes = dict(measure_memory({"node": self._nodes[0]} | variables))
        sizes["tasks"] = len(asyncio.all_tasks())
        sizes["timers"] = sum(not timer.cancelled() for timer in self.environment.loop._scheduled)
        for config in self._configs:
            sizes |= measure_disk(config.data, config.name)
        return sizes


def soak(rounds: int, uses: int) -> list[Sample]:
    async def collect(cluster: VirtualCluster) -> list[Sample]:
        workload = Workload(cluster.endpoints[0], cluster.token, uses, bulk_keys=10)
        return [sample async for sample in run_rounds(cluster, workload, range(rounds), DAYS / rounds)]

    with VirtualEnvironment() as environment:
        for (module, name), limit in LOWERED_LIMITS.items():
            set_constant(environment.replace, module, name, limit)
        return environment.run(collect(VirtualCluster(environment)))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak.virtual", description=__doc__)
    parser.add_argument("--rounds", type=int, default=52, help="the number of rounds in the year")
    parser.add_argument("--uses", type=int, default=2, help="how often a round uses each feature")
    parser.add_argument("--slack", type=int, default=2, help="by how many entries a table may grow")
    options = parser.parse_args()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    return report(soak(options.rounds, options.uses), options.slack, slack_bytes=100 * options.slack)


if __name__ == "__main__":
    sys.exit(main())
