"""What the user has chosen for a run."""

from dataclasses import dataclass

from kvstore.loadtest.workload import Workload
from kvstore.values import Count

USERS = 10
BOUND_S = 1.0
"""The default bound on staleness. It is ten round trips between sites that are 100 ms apart."""


@dataclass(frozen=True)
class Settings:
    seconds: float
    users: int
    workload: Workload | None
    """The workload whose latencies are measured. Without one, they are those of the probes for stale reads."""
    policy_arguments: tuple[str, ...]
    """The end of the recommended command: the options that reach the cluster, and the prefix."""
    quorums: tuple[tuple[Count, Count], ...] = ()
    """Further pairs of W and R to measure at the weak level."""

    @property
    def reads_percent(self) -> float:
        return (self.workload or Workload()).mix.get("read", 0)

    @property
    def value_bytes(self) -> int:
        """The size of a probe's value, which needs one byte for the number of its write."""
        return max(1, self.workload.value_bytes) if self.workload else 1

    @property
    def bound_s(self) -> float:
        bound_s = self.workload.max_staleness_s if self.workload else None
        return BOUND_S if bound_s is None else bound_s

    @property
    def description(self) -> str | None:
        if (workload := self.workload) is None:
            return None
        return (
            f"The workload has {self.reads_percent:g}% reads on {workload.keys:,} keys of {workload.value_bytes:,} "
            f"bytes, with {workload.distribution_text}."
        )
