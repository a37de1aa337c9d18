"""Decides which nodes hold the replicas of each partition.

A new cluster uses rendezvous hashing (Thaler and Ravishankar, "Using Name-Based Mappings to Increase Hit Rates", 1998).
Each node has a score for each partition, and the N nodes with the highest scores hold the partition, in that order.
Replicas are spread over zones: a zone gets a second replica only when every zone has one.

Rendezvous hashing needs no agreement between nodes, but it is only as even as a random assignment. A membership change
needs agreement anyway, so it starts from the current placement and counts replicas: those that have to move go from the
most loaded nodes to the least loaded ones. Balancing also arranges the replicas in groups (replica_groups.py).

In a cluster with sites (sites.py), all this happens separately for each site. The nodes of smaller sites come last.
"""

from bisect import bisect_left, insort
from collections import Counter, OrderedDict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from itertools import islice

from kvstore.cluster.model.replica_groups import ONE_REPLICA, grouped_sets
from kvstore.cluster.model.sites import has_sites, smaller_sites, spread_replicas, zones_by_site

_CHOICES_MAX = 4
"""When a replica is placed, the number of equally good candidates from which a hash picks one. Four are enough to
spread replicas well, and the limit keeps the cost constant in a cluster of a thousand nodes.
"""


def _score(partition: int, name: str) -> bytes:
    return blake2b(f"{partition}/{name}".encode(), digest_size=8).digest()


def replica_set(partition: int, zones: Mapping[str, str], replicas: int) -> tuple[str, ...]:
    """Return the names of the nodes that hold the partition in a new cluster, in order of preference.

    `zones` maps the name of every member to its zone. The result has min(replicas, members) names.
    """
    if not has_sites(zones.values()):
        return _spread_over_zones(partition, zones, replicas)
    counts = spread_replicas(zones.values(), replicas)
    smaller = smaller_sites(counts)
    chosen = [
        (site not in smaller, _score(partition, name), name)
        for site, own_zones in zones_by_site(zones).items()
        for name in _spread_over_zones(partition, own_zones, counts[site])
    ]
    return tuple(name for *_, name in sorted(chosen, reverse=True))


def _spread_over_zones(partition: int, zones: Mapping[str, str], replicas: int) -> tuple[str, ...]:
    by_score = sorted(zones, key=lambda name: (_score(partition, name), name), reverse=True)
    chosen: list[str] = []
    used: Counter[str] = Counter()
    while len(chosen) < min(replicas, len(by_score)):
        name = min((name for name in by_score if name not in chosen), key=lambda name: used[zones[name]])
        chosen.append(name)
        used[zones[name]] += 1
    return tuple(chosen)


def rebalance_replica_sets(
    sets: Sequence[Sequence[str]],
    zones: Mapping[str, str],
    replicas: int,
    *,
    joining: Collection[str] = (),
    balance: bool = False,
) -> list[tuple[str, ...]]:
    """Return the replica set of each partition after a membership change, moving as few replicas as possible.

    Without `balance`, a set that keeps its nodes keeps its order. In the other sets, the first position (the primary)
    goes to the node that is first in the fewest sets.

    Args:
        sets: The current replica set of each partition, in order of preference.
        zones: The zone of every member after the change, by node name.
        replicas: The replication factor.
        joining: The new members. They get their fair share of replicas, with the total rounded down. If they are
            enough for a replica set, they form groups, unless that would move replicas to other members.
        balance: True to give every member its fair share, and to arrange all replicas in groups.
    """
    if not zones:
        return [() for _ in sets]
    limits = _ZoneLimits(zones, replicas)
    new = frozenset(joining) & frozenset(zones)
    layout = _Layout(sets, limits, new)
    layout.repair_sets()
    layout.fill_joining_nodes()
    if balance:
        layout.balance()
    after = layout.sets
    if balance or len(new) >= limits.n:
        grouped = grouped_sets(sets, zones, limits.shares(len(sets)))
        is_allowed = balance or all(new.union(old).issuperset(names) for old, names in zip(sets, grouped, strict=True))
        if is_allowed and _count_distinct(grouped) < _count_distinct(after):
            after = grouped
    return _order_by_preference(sets, after, in_all_sets=balance)


def rebalance_sites(
    sets: Sequence[Sequence[str]],
    zones: Mapping[str, str],
    counts: Mapping[str, int],
    *,
    joining: Collection[str] = (),
    balance: bool = False,
) -> list[tuple[str, ...]]:
    """Do what rebalance_replica_sets() does, with a number of replicas for each site."""
    smaller = smaller_sites(counts)
    first: list[list[str]] = [[] for _ in sets]
    last: list[list[str]] = [[] for _ in sets]
    for site, own_zones in zones_by_site(zones).items():
        if counts.get(site):
            own_sets = [[name for name in names if name in own_zones] for names in sets]
            placed = rebalance_replica_sets(own_sets, own_zones, counts[site], joining=joining, balance=balance)
            for names, own in zip(last if site in smaller else first, placed, strict=True):
                names.extend(own)
    # The order of a set stays only if it still has the same nodes in front.
    before = [old[: len(new)] if {*old[: len(new)]} == {*new} else old for old, new in zip(sets, first, strict=True)]
    ordered = _order_by_preference(before, first, in_all_sets=balance)
    return [(*front, *back) for front, back in zip(ordered, last, strict=True)]


def _count_distinct(sets: Iterable[Iterable[str]]) -> int:
    return len(set(map(frozenset, sets)))


class _ZoneLimits:
    """The minimum and maximum number of one partition's replicas that each availability zone may hold.

    The limits match what replica_set() produces: among zones with enough nodes, the counts differ by at most one.
    """

    def __init__(self, zones: Mapping[str, str], replicas: int) -> None:
        self.zones = zones
        self.n = min(replicas, len(zones))
        self._sizes = Counter(zones.values())
        level = max(level for level in range(self.n + 1) if self._counts_capped_at(level).total() <= self.n)
        self._minimum = self._counts_capped_at(level)
        self._spare = self.n - self._minimum.total()
        self._maximum = self._counts_capped_at(level + 1) if self._spare else self._minimum

    def _counts_capped_at(self, level: int) -> Counter[str]:
        return Counter({zone: min(size, level) for zone, size in self._sizes.items()})

    def is_flexible(self, name: str) -> bool:
        """Return True if the node's zone may hold more replicas of some partitions than of others."""
        return self._minimum[self.zones[name]] < self._maximum[self.zones[name]]

    def allowed_additions(self, names: Collection[str], candidates: Iterable[str]) -> Iterator[str]:
        """Yield the candidates that can be added to the replica set `names` without exceeding a zone limit."""
        used: dict[str, int] = {}
        spare = self._spare
        for name in names:
            zone = self.zones[name]
            used[zone] = used.get(zone, 0) + 1
            spare -= used[zone] > self._minimum[zone]
        zones = self.zones
        allowed = self._maximum if spare else self._minimum
        return (name for name in candidates if used.get(zones[name], 0) < allowed[zones[name]] and name not in names)

    def allowed_subset(self, names: Iterable[str]) -> list[str]:
        """Return as many of the nodes as the zone limits allow in one replica set, preferring earlier nodes."""
        kept: list[str] = []
        for name in names:
            kept.extend(self.allowed_additions(kept, (name,)))
        return kept

    def shares(self, partitions: int) -> dict[str, int]:
        """Return each node's fair share of replicas, in units where ONE_REPLICA is one replica.

        The shares are equal as far as the zone limits allow.
        """
        all_partitions = partitions * ONE_REPLICA

        def zone_share(zone: str, per_node: int) -> int:
            return min(
                max(per_node * self._sizes[zone], self._minimum[zone] * all_partitions),
                self._maximum[zone] * all_partitions,
            )

        def total_share(per_node: int) -> int:
            return sum(zone_share(zone, per_node) for zone in self._sizes)

        per_node = bisect_left(range(all_partitions), self.n * all_partitions, key=total_share)
        return {name: -(-zone_share(zone, per_node) // self._sizes[zone]) for name, zone in self.zones.items()}


class _Layout:
    """Holds each partition's replicas while a rebalancing is planned, and each node's excess over its fair share."""

    def __init__(self, sets: Sequence[Sequence[str]], limits: _ZoneLimits, joining: frozenset[str]) -> None:
        self.sets = [[name for name in dict.fromkeys(names) if name in limits.zones] for names in sets]
        self._limits = limits
        self._joining = joining
        self._held: dict[str, OrderedDict[int, None]] = {name: OrderedDict() for name in limits.zones}
        # Each node orders its partitions differently. Otherwise nodes that join together would get the same partitions.
        replicas = [(partition, name) for partition, names in enumerate(self.sets) for name in names]
        for partition, name in sorted(replicas, key=lambda replica: _score(*replica)):
            self._held[name][partition] = None
        shares = limits.shares(len(sets))
        self._excess = {name: len(held) * ONE_REPLICA - shares[name] for name, held in self._held.items()}
        self._emptiest_first = sorted(sorted(limits.zones), key=self._excess.__getitem__)

    def repair_sets(self) -> None:
        """Fix the replica sets that have too few nodes, too many nodes, or too many nodes in one zone."""
        broken = {
            partition: names
            for partition, names in enumerate(self.sets)
            if not len(names) == len(self._limits.allowed_subset(names)) == self._limits.n
        }
        # The second pass revises the early choices, which were made before the forced choices of later sets were known.
        for partition, names in 2 * list(broken.items()):
            self._assign(partition, self._repaired_set(partition, names))

    def fill_joining_nodes(self) -> None:
        """Move replicas to the joining nodes until they have their fair share."""
        owed = -sum(self._excess[name] for name in self._joining) // ONE_REPLICA
        receivers = set(self._joining)
        while owed > 0 and receivers:
            donor = self._move_one_replica(receivers)
            owed -= donor is not None and donor not in self._joining

    def balance(self) -> None:
        """Move replicas until no move brings two nodes closer to their fair shares."""
        has_moved = True
        while has_moved:
            has_moved = False
            receivers = set(self._held)
            while receivers:
                has_moved |= self._move_one_replica(receivers) is not None

    def _repaired_set(self, partition: int, names: list[str]) -> list[str]:
        current = self.sets[partition]

        def fullness(name: str) -> tuple[int, bytes]:
            return self._excess[name] - ONE_REPLICA * (name in current), _score(partition, name)

        def priority(name: str) -> tuple[bool, int, bytes]:
            excess, score = fullness(name)
            return not (name in self._joining and excess <= -ONE_REPLICA), excess, score

        kept = self._limits.allowed_subset(sorted(names, key=fullness))
        while len(kept) < self._limits.n:
            emptiest = islice(self._limits.allowed_additions(kept, self._emptiest_first), _CHOICES_MAX)
            kept.append(min([*emptiest, *self._limits.allowed_additions(kept, current)], key=priority))
        return kept

    def _move_one_replica(self, receivers: set[str]) -> str | None:
        """Move one replica from the most loaded node that can give one to the least loaded node in `receivers`.

        Return the name of the node that gave the replica. If no node can give one, remove the receiving node from
        `receivers` and return None.
        """
        receiver = next(filter(receivers.__contains__, self._emptiest_first))
        for donor in reversed(self._emptiest_first):
            if self._excess[donor] - self._excess[receiver] <= ONE_REPLICA:
                break
            if choices := list(islice(self._movable_partitions(donor, receiver), _CHOICES_MAX)):
                partition = max(choices, key=lambda partition: _score(partition, receiver))
                self._assign(partition, [receiver if name == donor else name for name in self.sets[partition]])
                return donor
        receivers.remove(receiver)
        return None

    def _movable_partitions(self, donor: str, receiver: str) -> Iterator[int]:
        """Yield the partitions in which `receiver` may replace `donor`, resuming where the last search stopped."""
        limits = self._limits
        held = self._held[donor]
        is_within_zone = limits.zones[donor] == limits.zones[receiver]
        if not is_within_zone and not (limits.is_flexible(donor) and limits.is_flexible(receiver)):
            return
        for _ in range(len(held)):
            partition = next(iter(held))
            held.move_to_end(partition)
            names = self.sets[partition]
            if receiver not in names and (
                is_within_zone or receiver in limits.allowed_additions(set(names) - {donor}, (receiver,))
            ):
                yield partition

    def _assign(self, partition: int, names: list[str]) -> None:
        order = self._emptiest_first
        excess = self._excess
        for name in sorted(set(names).symmetric_difference(self.sets[partition])):
            del order[order.index(name, bisect_left(order, excess[name], key=excess.__getitem__))]
            if name in names:
                self._held[name][partition] = None
                excess[name] += ONE_REPLICA
            else:
                del self._held[name][partition]
                excess[name] -= ONE_REPLICA
            insort(order, name, key=excess.__getitem__)
        self.sets[partition] = names


def _order_by_preference(
    before: Sequence[Sequence[str]], after: Sequence[Sequence[str]], *, in_all_sets: bool
) -> list[tuple[str, ...]]:
    """Order each partition's replicas after a rebalancing: remaining nodes keep their order, and new nodes go last.

    The first replica is the primary. In the partitions whose replicas changed, or in all of them, that role is then
    spread evenly over the nodes.
    """
    sets = [
        [name for name in dict.fromkeys([*old, *new]) if name in new] for old, new in zip(before, after, strict=True)
    ]
    changed = [new for old, new in zip(before, sets, strict=True) if in_all_sets or new != list(old)]
    primary_counts = Counter(names[0] for names in sets)
    has_moved = True
    while has_moved:
        has_moved = False
        for names in changed:
            name = min(names, key=primary_counts.__getitem__)
            if primary_counts[name] + 1 < primary_counts[names[0]]:
                primary_counts[name] += 1
                primary_counts[names[0]] -= 1
                names.insert(0, names.pop(names.index(name)))
                has_moved = True
    return [tuple(names) for names in sets]
