"""Soaks three node processes whose clocks skip three days in each round, and plots what they use."""

import argparse
import asyncio
import sys
import tempfile
import time
from itertools import count, takewhile
from pathlib import Path
from statistics import median

import psutil

from kvstore.cluster.runtime.skewed_clock import TEST_CLOCK
from tests.soak.disk import measure_disk
from tests.soak.plots import write_plots
from tests.soak.rounds import Sample, run_rounds
from tests.soak.verdict import report
from tests.soak.workload import Workload
from tests.support.cluster_harness import ClusterHarness
from tests.support.tokens import ROOT_TOKEN

DAYS_PER_ROUND = 3
USES = 2
BULK_KEYS = 1_500
WARM_UP_ROUNDS = 12
"""The bulk keys of this many rounds fill the change log and the Bloom filter."""
SLACK_BYTES = 16 << 10
"""The policy table grows by almost this much before it has reached its limit on ended periods."""


class RealCluster(ClusterHarness):
    def __init__(self, directory: Path) -> None:
        (token_file := directory / "token").write_text(ROOT_TOKEN)
        token_file.chmod(0o600)
        self._clock = directory / "clock"
        self._offset_s = 0.0
        self._down: set[str] = set()
        flags = ["--root-token-file", str(token_file)]
        super().__init__(directory, flags=flags, environment={TEST_CLOCK: str(self._clock)})

    async def stop_node(self, index: int) -> None:
        self.kill(self.names[index])
        self._down.add(self.names[index])

    async def start_node(self, index: int) -> None:
        await asyncio.to_thread(self.restart, self.names[index])
        self._down.remove(self.names[index])

    def move_wall_clock(self, seconds: float) -> None:
        self._offset_s += seconds
        (new := self._clock.with_suffix(".new")).write_text(f"{1000 * self._offset_s:.0f}")
        new.rename(self._clock)

    def measure(self) -> dict[str, int]:
        sizes = {}
        for name in self.others(*self._down):
            process = psutil.Process(self.pid(name))
            sizes[f"{name} memory"] = process.memory_info().rss
            sizes[f"{name} descriptors"] = process.num_fds()
            sizes[f"{name} threads"] = process.num_threads()
            sizes |= measure_disk(self.data(name), name)
        return sizes


async def soak(cluster: RealCluster, minutes: float, plots: Path) -> list[Sample]:
    end_s = time.monotonic() + 60 * minutes
    numbers = takewhile(lambda _: time.monotonic() < end_s, count())
    workload = Workload(cluster.endpoints[0], ROOT_TOKEN, USES, BULK_KEYS)
    samples = []
    async for sample in run_rounds(cluster, workload, numbers, DAYS_PER_ROUND):
        samples.append(sample)
        write_plots(samples, cluster.names, plots)
        print(
            f"Day {sample.day:.0f}: n1 has {sample.sizes['n1 file bytes'] / 2**20:.1f} MiB of files and "
            f"{sample.sizes['n1 memory'] / 2**20:.1f} MiB of memory. "
            f"The median feature took {1000 * median(sample.durations_s):.0f} ms.",
            flush=True,
        )
    return samples


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak.real", description=__doc__)
    parser.add_argument("--minutes", type=float, default=30)
    parser.add_argument("--plots", type=Path, default=Path("soak-report.html"))
    options = parser.parse_args()
    print(f"The plots in {options.plots} are updated after each round.", flush=True)
    with tempfile.TemporaryDirectory(prefix="soak") as directory, RealCluster(Path(directory)) as cluster:
        samples = asyncio.run(soak(cluster, options.minutes, options.plots))
    return report(samples[WARM_UP_ROUNDS:], slack=4, slack_bytes=SLACK_BYTES)


if __name__ == "__main__":
    sys.exit(main())
