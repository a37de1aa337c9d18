"""Compares the run time of short commands with `python -c 'import click'`: `python -m loadtests cli`."""

import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import click

from kvstore.loadtest.fresh_cluster import fresh_cluster
from kvstore.tools.local.cluster import plain_environment
from loadtests.bench.tables import print_markdown

BASELINE = "python -c 'import click'"
COMMANDS = ("put greeting hello", "get greeting", "incr visits", "delete unused")


def _run(command: Sequence[str], environment: Mapping[str, str]) -> tuple[float, float]:
    """Run the command, and return its elapsed time and its processor time in milliseconds."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    began_s = time.perf_counter()
    subprocess.run(command, env=environment, stdout=subprocess.DEVNULL, check=True)
    elapsed_s = time.perf_counter() - began_s
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1000 * elapsed_s, 1000 * (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)


@click.command(context_settings={"show_default": True})
@click.option("--rounds", type=click.IntRange(1), default=21, help="Runs of each command. The medians are shown.")
def main(rounds: int) -> None:
    """Time short commands against a fresh cluster of three nodes, from the start of the process to its exit."""
    program = str(Path(sys.executable).with_name("kvstore"))
    commands = {BASELINE: [sys.executable, "-c", "import click"]}
    commands |= {f"kvstore {words}": [program, *words.split()] for words in COMMANDS}
    with fresh_cluster() as cluster, tempfile.TemporaryDirectory(prefix="kvstore-bench-") as cache:
        # An installed package has compiled bytecode. A checkout may not, so an uncounted first round compiles it.
        environment = {**plain_environment(), "PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": cache}
        environment["KVSTORE_ENDPOINTS"] = ",".join(cluster.urls.values())
        _, *times = [{name: _run(line, environment) for name, line in commands.items()} for _ in range(rounds + 1)]
    medians = {name: [statistics.median(run[name][kind] for run in times) for kind in (0, 1)] for name in commands}
    base_ms, base_cpu_ms = medians[BASELINE]
    rows = [
        (f"`{name}`", f"{ms:.0f}", f"{ms / base_ms:.2f}", f"{cpu_ms:.0f}", f"{cpu_ms / base_cpu_ms:.2f}")
        for name, (ms, cpu_ms) in medians.items()
    ]
    headings = ("command", "elapsed ms", "ratio", "processor ms", "ratio")
    print_markdown(f"The time of one command, as the median of {rounds} runs. Lower is better.", headings, rows)
