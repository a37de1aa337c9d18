"""What a run records, and the rule that tells a permitted stale read from a violation."""

import math
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field

from kvstore.loadtest.levels.choices import Choice
from kvstore.values import Receipt, Value, Written

AGE_RESOLUTION_S = 0.001
"""A receipt gives the age in whole milliseconds."""


@dataclass
class ChoiceSamples:
    write_ms: list[float] = field(default_factory=list)
    read_ms: list[float] = field(default_factory=list)
    workload_write_ms: list[float] = field(default_factory=list)
    workload_read_ms: list[float] = field(default_factory=list)
    reads: Counter[int] = field(default_factory=Counter)
    """The number of reads that count towards the share of stale reads, by the delay in milliseconds."""
    stale: Counter[int] = field(default_factory=Counter)
    errors: Counter[str] = field(default_factory=Counter)
    """The number of failed requests by error code."""
    violations: int = 0
    first_violation: str | None = None

    def add_violation(self, description: str) -> None:
        self.violations += 1
        self.first_violation = self.first_violation or description


@dataclass
class Samples:
    choices: defaultdict[Choice, ChoiceSamples] = field(default_factory=lambda: defaultdict(ChoiceSamples))
    """The samples of each choice, in the order of the table."""
    delays_ms: tuple[int, ...] = ()
    replication_ms: float | None = None
    same_node_reads: int = 0
    """The number of reads that arrived at the node that had received their write."""
    late_ms: list[float] = field(default_factory=list)
    """How much later than planned each delayed read was sent."""
    seconds: float = 0.0
    cpu_seconds: float = 0.0
    is_complete: bool = False


def percentile(values: Sequence[float], percent: int) -> float | None:
    return round(sorted(values)[math.ceil(len(values) * percent / 100) - 1], 2) if values else None


def is_violation(choice: Choice, written: Written, stale: Value | None) -> bool:
    """Return whether a read that missed an acknowledged write has broken the guarantee of its choice.

    `stale` is what the read returned. The exceptions are those of docs/getting-started/consistency.md#r-w-and-n.
    """
    write, read = written.receipt or Receipt(), (stale.receipt if stale else None) or Receipt()
    if write.epoch and read.epoch and write.epoch != read.epoch:  # A removed node may have taken its copy with it.
        return False
    if choice.level == "strong":
        return True
    overlaps = not write.unreplicated and choice.r + choice.w > max(choice.n, write.n or 0, read.n or 0)
    if choice.read_site:  # An address can be that of a load balancer, so the receipts decide.
        overlaps = choice.read_site == "same" and read.site in (None, write.site)
    if not overlaps and not choice.in_session:
        return False
    # If two nodes with different clocks took the writes, the earlier write can have the higher version, and then wins.
    return stale is None or stale.version < written.version


def breaks_bound(bound_s: float, missed_s: float, stale: Value | None) -> bool:
    """Return whether a bounded read was older than its bound, or than the age in its receipt.

    The read began `missed_s` seconds after the acknowledgement of the oldest write that it missed.
    """
    age_s = stale.receipt.age if stale and stale.receipt else None
    return missed_s > bound_s or (age_s is not None and missed_s > age_s + AGE_RESOLUTION_S)
