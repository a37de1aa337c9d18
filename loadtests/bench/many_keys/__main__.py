"""The command line of the benchmarks of work on many keys."""

from __future__ import annotations

import signal
import sys

import click

from loadtests.bench.many_keys import bulk, dead, interference, queue, scale


@click.group(
    commands=[bulk.command, scale.command, queue.command, interference.command, dead.command],
    context_settings={"show_default": True},
)
def main() -> None:
    """Measure work on many keys on fresh clusters of three nodes. The data is stored under TMPDIR."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # This lets the clusters be stopped.


if __name__ == "__main__":
    main()
