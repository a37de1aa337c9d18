"""Gives all partitions with the same replicas one order of preference, and so one primary.

A primary's writes share messages and disk commits, so one primary needs far fewer of both than three. The order is not
stored. Every node computes it from the placement, so changing this function needs a new peer protocol.
"""

from collections import Counter
from collections.abc import Iterable, Set


def shared_orders(
    placement: Iterable[Iterable[int]],
    last: Set[int] = frozenset(),
) -> dict[frozenset[int], tuple[int, ...]]:
    """Return the order of preference of each replica set, such that the nodes are first for similar shares of keys.

    The nodes in `last` come after all others.
    """
    sizes = Counter(frozenset(node_ids) for node_ids in placement)
    sets = sorted(filter(None, sizes), key=lambda node_ids: (-sizes[node_ids], sorted(node_ids)))
    load: Counter[int] = Counter()
    primaries: dict[frozenset[int], int] = {}
    has_moved = True
    while has_moved:  # After the first pass, each move makes the loads more even.
        has_moved = False
        for node_ids in sets:
            if (current := primaries.get(node_ids)) is not None:
                load[current] -= sizes[node_ids]
            best = min(sorted(node_ids - last or node_ids), key=load.__getitem__)
            if current is None or load[best] < load[current]:
                primaries[node_ids] = best
                has_moved = True
            load[primaries[node_ids]] += sizes[node_ids]
    taken_over: Counter[tuple[int, int]] = Counter()
    orders = {}
    for node_ids in sets:  # The sets of a failed primary go to different nodes.
        primary = primaries[node_ids]
        others = sorted(
            node_ids - {primary}, key=lambda other: (other in last, load[other] + taken_over[primary, other], other)
        )
        taken_over.update({(primary, other): sizes[node_ids] for other in others[:1]})
        orders[node_ids] = (primary, *others)
    return orders
