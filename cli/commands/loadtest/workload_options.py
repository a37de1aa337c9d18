"""The options of `kvstore loadtest` that describe a workload, and the rules for combining them."""

import re
from functools import partial
from itertools import product
from typing import TYPE_CHECKING, Any

import click

from kvstore.api.limits import STALENESS_S_MAX, VALUE_BYTES_CEILING
from kvstore.api.parsers.durations import parse_seconds
from kvstore.cli.common import options as common
from kvstore.cli.common.options import CONSISTENCY, COUNT, ParsedType, combine_options
from kvstore.loadtest.distributions import DISTRIBUTIONS

if TYPE_CHECKING:
    from kvstore.loadtest.workload import Workload
    from kvstore.values import Count

KEY_COUNT = click.IntRange(1, 1_000_000_000)
VALUE_SIZE = click.IntRange(0, VALUE_BYTES_CEILING)
FLAGS = {
    "ycsb": "--workload",
    "keys": "--keys",
    "value_bytes": "--value-bytes",
    "reads": "--reads",
    "distribution": "--distribution",
    "zipf_exponent": "--zipf-exponent",
    "consistency": "--consistency",
    "r": "-r",
    "w": "-w",
    "max_staleness_s": "--max-staleness",
}
"""The option for each field of Workload."""
option = partial(common.option, variable_prefix="KVSTORE_LOADTEST_")


def _parse_percentage(text: str) -> float:
    if not re.fullmatch(r"[0-9]+(\.[0-9]+)?%?", text) or (share := float(text.removesuffix("%"))) > 100:
        raise ValueError(f"{text!r} is not a percentage from 0 to 100")
    if 0 < share < 1 and not text.endswith("%"):  # YCSB's files give proportions.
        raise ValueError(f"{text!r} is ambiguous; write {100 * share:g} for {100 * share:g}%, or write {text}%")
    return share


def _parse_exponent(text: str) -> float:
    if not re.fullmatch(r"[0-9]+(\.[0-9]+)?", text) or not 0 < float(text) <= 3:
        raise ValueError(f"{text!r} is not a number above 0 and up to 3")
    return float(text)


def _parse_staleness(text: str) -> float:
    if (seconds := parse_seconds(text)) > STALENESS_S_MAX:
        raise ValueError(f"{text!r} is out of range; it must be from 0s to 1d")
    return seconds


workload_options = combine_options(
    option(
        "--workload",
        "ycsb",
        type=click.Choice(tuple("abcdef"), case_sensitive=False),
        help="The mix and the distribution of one of YCSB's core workloads.",
    ),
    option("--keys", type=KEY_COUNT, help="The number of keys, which are loaded first. [default: 1000]"),
    option("--value-bytes", type=VALUE_SIZE, help="The size of each random value. [default: 1000]"),
    option(
        "--reads",
        type=ParsedType("percent", _parse_percentage),
        help="The percentage of reads. The other requests are updates. [default: 95]",
    ),
    option(
        "--distribution",
        type=click.Choice(tuple(DISTRIBUTIONS)),
        help="The popularity of the keys: equal, skewed, less skewed as in YCSB, or skewed to the last inserted. "
        "[default: uniform, zipf with --zipf-exponent]",
    ),
    option(
        "--zipf-exponent",
        type=ParsedType("number", _parse_exponent),
        help="The skew of a distribution, above 0 and up to 3. A higher one makes fewer keys hot. [default: 0.99]",
    ),
    option("--consistency", type=CONSISTENCY, help="The level of the reads and writes. [default: strong]"),
    option(
        "-r",
        type=COUNT,
        multiple=True,
        help="Replicas that must respond to a read: a number, one, local, quorum or all.",
    ),
    option(
        "-w",
        type=COUNT,
        multiple=True,
        help="Replicas that must store a write on disk: a number, one, local, quorum or all.",
    ),
    option(
        "--max-staleness",
        "max_staleness_s",
        type=ParsedType("duration", _parse_staleness),
        help="Let reads be this far behind, such as 2s. The writes are strong.",
    ),
)


def take_quorums(given: dict[str, Any], *, is_levels: bool) -> tuple[tuple[Count, Count], ...]:
    """Return the pairs of -w and -r that the profile `levels` adds. Any other profile keeps one of each in `given`."""
    reads, writes = given["r"], given["w"]
    if not is_levels:
        if len(reads) > 1 or len(writes) > 1:
            raise click.UsageError("Repeated option: only --profile levels takes -r or -w more than once.")
        given |= {"r": next(iter(reads), None), "w": next(iter(writes), None)}
        return ()
    if "local" in (*reads, *writes):
        raise click.UsageError("Not supported: --profile levels measures `local` by itself if the cluster has sites.")
    given |= {"r": None, "w": None}
    return tuple(product(writes or [1], reads or [1])) if reads or writes else ()


def take_workload(given: dict[str, Any]) -> Workload | None:
    """Remove the workload options from `given`, and return their workload, or None if none of them has a value."""
    from kvstore.loadtest.workload import Workload  # noqa: PLC0415 - slow to import

    fields = {name: value for name in FLAGS if (value := given.pop(name)) is not None}
    if not fields:
        return None
    if ycsb := fields.get("ycsb"):
        fields.setdefault("distribution", "latest" if ycsb == "d" else "scrambled")
    if "zipf_exponent" in fields:
        fields.setdefault("distribution", "zipf")
    workload = Workload(**fields)
    is_bounded = workload.max_staleness_s is not None
    conflicts = (
        ("reads", ycsb, "--workload, which has its own mix"),
        ("zipf_exponent", workload.distribution == "uniform", "--distribution uniform"),
        ("r", is_bounded, "--max-staleness, which replaces it"),
        ("max_staleness_s", workload.consistency != "strong", f"--consistency {workload.consistency}"),
        ("max_staleness_s", "scan" in workload.mix, f"--workload {ycsb}, because a scan takes no bound"),
        ("max_staleness_s", not workload.has_reads, "a workload without reads"),
        ("r", not workload.has_reads, "a workload without reads"),
        ("w", not workload.has_writes, "a workload without writes"),
    )
    for name, applies, other in conflicts:
        if applies and name in fields:
            raise click.UsageError(f"Conflicting options: {FLAGS[name]} cannot be combined with {other}.")
    return workload
