"""Computes the balance and data movement of a cluster of a given size.

Nothing is timed, so the results are the same on every machine.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain

from kvstore.cluster.model.placement import rebalance_replica_sets, replica_set

REPLICAS = 3

ReplicaSets = list[tuple[str, ...]]


@dataclass(frozen=True, kw_only=True)
class ScaleFigures:
    """The balance and data movement of a single-zone cluster with a given number of nodes."""

    nodes: int
    founded: float
    """The fullest node's replica count divided by the mean, in a cluster that started with all its members."""
    balanced: float
    """The fullest node's replica count divided by the mean, after `kvstore cluster balance`."""
    grown: float
    """The fullest node's replica count divided by the mean, in a cluster that grew from one node."""
    join: float
    """The number of replicas that move when one more node joins, divided by one node's even share."""
    leave: float
    """The number of replicas that move when the fullest node then leaves, divided by one node's even share."""


def compute_figures(sizes: Iterable[int], partitions: int) -> Iterator[ScaleFigures]:
    """Yield the figures for each size, for a cluster that starts with one node and grows through the sizes."""
    grown: ReplicaSets = [("n1",)] * partitions
    for nodes in sizes:
        zones = _zones(nodes)
        more = _zones(nodes + 1)
        founded = [replica_set(partition, zones, REPLICAS) for partition in range(partitions)]
        grown = rebalance_replica_sets(grown, zones, REPLICAS, joining=zones.keys() - chain(*grown))
        joined = rebalance_replica_sets(grown, more, REPLICAS, joining=more.keys() - zones)
        [(fullest, _)] = _replica_counts(joined).most_common(1)
        left = rebalance_replica_sets(joined, {name: "" for name in more if name != fullest}, REPLICAS)
        share = REPLICAS * partitions / len(more)
        yield ScaleFigures(
            nodes=nodes,
            founded=_fullest_over_mean(founded, nodes),
            balanced=_fullest_over_mean(rebalance_replica_sets(founded, zones, REPLICAS, balance=True), nodes),
            grown=_fullest_over_mean(grown, nodes),
            join=_moved(grown, joined) / share,
            leave=_moved(joined, left) / share,
        )


def _zones(nodes: int) -> dict[str, str]:
    return {f"n{number}": "" for number in range(1, nodes + 1)}


def _replica_counts(sets: ReplicaSets) -> Counter[str]:
    return Counter(chain(*sets))


def _fullest_over_mean(sets: ReplicaSets, nodes: int) -> float:
    held = _replica_counts(sets)
    return max(held.values()) * nodes / held.total()


def _moved(before: ReplicaSets, after: ReplicaSets) -> int:
    return sum(len(set(new) - set(old)) for old, new in zip(before, after, strict=True))
