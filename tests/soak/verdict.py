"""Decides which measurements have not levelled off."""

from collections.abc import Sequence
from statistics import median

from kvstore.storage.sqlite import schema
from tests.soak.rounds import Sample

SAMPLES_MIN = 8
SHOWN_VALUES = 12
EXIT_GROWTH = 9
"""The exit code with which the simulator and `kvstore verify` also report a violation."""


def grows(values: Sequence[float], slack: float) -> bool:
    """Return True if the whole last quarter is more than `slack` above the whole second one, and the rise goes on.

    The first quarter is left for caches to fill. Noise and sawtooth patterns make the quarters overlap, and a single
    step is no rise that goes on.
    """
    size = len(values) // 4
    second, third, last = values[-3 * size : -2 * size], values[-2 * size : -size], values[-size:]
    is_steady = min(median(third) - median(second), median(last) - median(third)) > slack / 2
    has_begun_late = min(last[size // 2 :]) > max(last[: size // 2]) + slack
    return min(last) > max(second) + slack and (is_steady or has_begun_late)


def _slack_of(name: str, entries: int, table_bytes: int) -> int:
    """Return by how much a measurement may rise without a leak."""
    if name.endswith("log bytes"):
        return schema.WAL_BYTES_MAX
    if name.endswith(" memory"):
        return 8 << 20  # The heaps fragment in steps of up to 5 MiB, although no more of them is in use.
    if name.endswith("file bytes"):
        return (256 << 10) + 128 * table_bytes  # The file keeps the free pages of a few rounds.
    return table_bytes if " bytes of " in name else entries


def report(samples: Sequence[Sample], slack: int, slack_bytes: int) -> int:
    """Print the measurements that keep growing, and return the exit code. The slack applies to each table."""
    judged = [sample.sizes for sample in samples if not sample.is_outage]
    if len(judged) < SAMPLES_MIN:
        print(f"No verdict: only {len(judged)} rounds count, and {SAMPLES_MIN} are needed. Run the soak for longer.")
        return 2
    series = {name: [sizes.get(name, 0) for sizes in judged] for name in sorted(judged[-1])}
    growing = {name: values for name, values in series.items() if grows(values, _slack_of(name, slack, slack_bytes))}
    for name, values in growing.items():
        print(f"Keeps growing: {name}:", *(f"{value:.0f}" for value in values[:: max(len(values) // SHOWN_VALUES, 1)]))
    print(f"{len(series) - len(growing)} of {len(series)} measurements levelled off in {samples[-1].day:.0f} days.")
    return EXIT_GROWTH if growing else 0
