"""Runs a long comparison of the gateway with a real Consul, and prints how often each outcome occurred."""

import argparse
import sys
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.e2e.consul.differential.pairing import Mismatch
from tests.e2e.consul.differential.run import Run, start_run
from tests.support.cluster_harness import ClusterHarness
from tests.support.consul_agent import ConsulAgent

STEPS_PER_REPORT = 1_000


def main() -> None:
    """Exit with status 1 if a response differs, if an outcome was not reached, or if Consul is not installed."""
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.consul.differential", description=__doc__)
    parser.add_argument("--steps", type=int, default=100_000, help="number of random requests (default: 100000)")
    parser.add_argument("--seed", type=int, default=1, help="seed of the random requests (default: 1)")
    parser.add_argument("--store", choices=("cluster", "file"), default="cluster", help="(default: cluster)")
    arguments = parser.parse_args()
    try:
        run = _compare(arguments.steps, arguments.seed, arguments.store)
    except (Mismatch, pytest.skip.Exception) as error:
        sys.exit(str(error))
    _print_counts("Outcomes", run.outcomes)
    _print_counts("Tolerated differences", run.differences)
    print(f"\nSeed {arguments.seed}: {arguments.steps:,} steps ({run.requests:,} requests) showed no other difference.")
    if missing := run.missing_outcomes():
        sys.exit(f"The run was too short to reach these outcomes: {missing}")


def _compare(steps: int, seed: int, store: str) -> Run:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory(prefix="kvstore-differential-")))
        consul = stack.enter_context(ConsulAgent(directory / "consul"))
        endpoints = [f"file:{directory / 'store.db'}"]
        if store == "cluster":
            endpoints = stack.enter_context(ClusterHarness(directory / "cluster")).endpoints
        run = stack.enter_context(start_run(seed, consul, endpoints))
        started = time.monotonic()
        for number in range(1, steps + 1):
            run.step()
            if number % STEPS_PER_REPORT == 0:
                print(f"{number:,} of {steps:,} steps after {time.monotonic() - started:.0f} s", flush=True)
        run.compare_final_state()
        return run


def _print_counts(title: str, counts: Counter[str]) -> None:
    print(f"\n{title}:")
    for name, count in sorted(counts.items()):
        print(f"{count:>9,}  {name}")


if __name__ == "__main__":
    main()
