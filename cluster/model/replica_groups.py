"""Arranges the replicas in few groups of nodes, so that a primary sends all its writes to the same few peers.

Writes share messages and disk commits only if they have the same replicas. Few distinct replica sets also make it less
likely that simultaneous failures hit a majority of one (Cidon et al., "Copysets", 2013).
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from itertools import accumulate, pairwise

ONE_REPLICA = 1 << 32
"""The fixed-point number that stands for one replica when a node's fair share of replicas is computed. Integers are
used so that every machine rounds the same way.
"""


def grouped_sets(sets: Sequence[Sequence[str]], zones: Mapping[str, str], shares: Mapping[str, int]) -> list[list[str]]:
    """Return a replica set for each partition, with at most as many distinct sets as there are nodes.

    The nodes fill a table with one row for each partition, column by column, zone after zone. Each takes as many cells
    as its share, so no row has a node twice, and a zone's replicas are spread evenly over the rows. Each partition then
    gets a row that has as many of its current replicas as possible.

    Args:
        sets: The current replica set of each partition.
        zones: The zone of every member, by name.
        shares: Each member's fair share of the replicas, in units of ONE_REPLICA.
    """
    names = _in_table_order(sets, zones, shares)
    ends = [total // ONE_REPLICA for total in accumulate(map(shares.__getitem__, names), initial=0)]
    cells = [name for name, (start, end) in zip(names, pairwise(ends), strict=True) for _ in range(end - start)]
    rows = Counter(tuple(cells[row :: len(sets)]) for row in range(len(sets)))
    rows_of: defaultdict[str, list[tuple[str, ...]]] = defaultdict(list)
    for row in rows:
        for name in row:
            rows_of[name].append(row)
    overlaps = [
        (-count, partition, row)
        for partition, current in enumerate(sets)
        for row, count in Counter(row for name in current for row in rows_of[name]).items()
    ]
    chosen: dict[int, tuple[str, ...]] = {}
    for _, partition, row in sorted(overlaps):
        if partition not in chosen and rows[row]:
            chosen[partition] = row
            rows[row] -= 1
    spare = rows.elements()
    return [list(chosen.get(partition) or next(spare)) for partition in range(len(sets))]


def _in_table_order(sets: Sequence[Sequence[str]], zones: Mapping[str, str], shares: Mapping[str, int]) -> list[str]:
    """Order the nodes so that those that form a group now get the same rows again."""
    first = {name: partition for partition, names in reversed(list(enumerate(sets))) for name in names}
    by_zone: defaultdict[str, list[str]] = defaultdict(list)
    for name in sorted(zones, key=lambda name: (first.get(name, len(sets)), name)):
        by_zone[zones[name]].append(name)
    ordered: list[str] = []
    for _, names in sorted(by_zone.items()):
        columns = max(sum(map(shares.__getitem__, names)) // (len(sets) * ONE_REPLICA), 1)
        ordered += [name for column in range(columns) for name in names[column::columns]]
    return ordered
