"""Which partition holds a key, and which nodes hold a partition.

Thaler and Ravishankar, "Using Name-Based Mappings to Increase Hit Rates" (1998): rendezvous hashing. Each node has
a score for each partition; the highest N hold it, in that order. Zones are kept apart: a second replica in a zone is
taken only when every zone has one.

That founds a cluster, for it needs no agreement; but it spreads only as evenly as dice do. A change is agreed on
anyway, so it starts from what is where and counts: what has to move goes from the fullest to the emptiest.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter, OrderedDict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from itertools import islice

_CHOICES_MAX = 4
"""Of so many equal choices the scores pick one: enough to mix the sets, and no dearer with a thousand nodes."""

_WHOLE = 1 << 32
"""One replica, in the integers that shares are counted in: every machine rounds those alike."""


def _score(partition: int, name: str) -> bytes:
    return blake2b(f"{partition}/{name}".encode(), digest_size=8).digest()


def replica_set(partition: int, zones: Mapping[str, str], replicas: int) -> tuple[str, ...]:
    """The names of the nodes that hold the partition, in order of preference.

    zones: node name -> zone, for every member. Gives min(replicas, members) names.
    """
    by_score = sorted(zones, key=lambda name: (_score(partition, name), name), reverse=True)
    chosen: list[str] = []
    used: Counter[str] = Counter()
    while len(chosen) < min(replicas, len(by_score)):
        rest = [name for name in by_score if name not in chosen]
        fewest = min(used[zones[name]] for name in rest)
        name = next(name for name in rest if used[zones[name]] == fewest)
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
    """The replica set of each partition after a change, with as few replicas moved as the change allows.

    sets: today's, in order of preference; zones: name -> zone of every member after the change. Those who are joining
    get their fair share, rounded down over all of them; with balance everybody does. A set that keeps its nodes keeps
    its order; in the others the first place goes to who has it least often.
    """
    if not zones:
        return [() for _ in sets]
    layout = _Layout(sets, _Spread(zones, replicas), frozenset(joining) & frozenset(zones))
    layout.mend()
    layout.admit()
    if balance:
        layout.even_out()
    return _ordered(sets, layout.sets)


class _Spread:
    """What replica_set() makes of zones, as bounds: each has `level` replicas of a set or one more, if it has nodes."""

    def __init__(self, zones: Mapping[str, str], replicas: int) -> None:
        self.zones = zones
        self.n = min(replicas, len(zones))
        self._sizes = Counter(zones.values())
        level = max(level for level in range(self.n + 1) if self._up_to(level).total() <= self.n)
        self._least = self._up_to(level)
        self._spare = self.n - self._least.total()
        self._most = self._up_to(level + 1) if self._spare else self._least

    def _up_to(self, level: int) -> Counter[str]:
        return Counter({zone: min(size, level) for zone, size in self._sizes.items()})

    def has_play(self, name: str) -> bool:
        """Whether that node's zone may have more replicas of one set than of another."""
        return self._least[self.zones[name]] < self._most[self.zones[name]]

    def beside(self, names: Collection[str], candidates: Iterable[str]) -> Iterator[str]:
        """Those of the candidates who may be the next in a set that has these names."""
        used: dict[str, int] = {}
        spare = self._spare
        for name in names:
            zone = self.zones[name]
            used[zone] = used.get(zone, 0) + 1
            spare -= used[zone] > self._least[zone]
        zones = self.zones
        room = self._most if spare else self._least
        return (name for name in candidates if used.get(zones[name], 0) < room[zones[name]] and name not in names)

    def fitting(self, names: Iterable[str]) -> list[str]:
        """As many of these as may be in one set, the earlier before the later."""
        kept: list[str] = []
        for name in names:
            kept.extend(self.beside(kept, (name,)))
        return kept

    def shares(self, partitions: int) -> dict[str, int]:
        """Each node's fair share, in parts of _WHOLE: the same for all, as far as the bounds of their zones allow."""
        everything = partitions * _WHOLE

        def of_zone(zone: str, each: int) -> int:
            return min(max(each * self._sizes[zone], self._least[zone] * everything), self._most[zone] * everything)

        def of_all(each: int) -> int:
            return sum(of_zone(zone, each) for zone in self._sizes)

        each = bisect_left(range(everything), self.n * everything, key=of_all)
        return {name: -(-of_zone(zone, each) // self._sizes[zone]) for name, zone in self.zones.items()}


class _Layout:
    """Replica sets while they are rearranged, and how far each node is above its share."""

    def __init__(self, sets: Sequence[Sequence[str]], spread: _Spread, joining: frozenset[str]) -> None:
        self.sets = [[name for name in dict.fromkeys(names) if name in spread.zones] for names in sets]
        self._spread = spread
        self._joining = joining
        self._held: dict[str, OrderedDict[int, None]] = {name: OrderedDict() for name in spread.zones}
        # Each in an order of its own: nodes that joined together would else share all their partitions.
        replicas = [(partition, name) for partition, names in enumerate(self.sets) for name in names]
        for partition, name in sorted(replicas, key=lambda replica: _score(*replica)):
            self._held[name][partition] = None
        shares = spread.shares(len(sets))
        self._excess = {name: len(held) * _WHOLE - shares[name] for name, held in self._held.items()}
        self._emptiest_first = sorted(sorted(spread.zones), key=self._excess.__getitem__)

    def mend(self) -> None:
        """Make whole the sets that are short, long, or crowded in a zone."""
        broken = {
            partition: names
            for partition, names in enumerate(self.sets)
            if not len(names) == len(self._spread.fitting(names)) == self._spread.n
        }
        # Twice: the first choices were made without knowing what the later sets would leave no choice about.
        for partition, names in 2 * list(broken.items()):
            self._put(partition, self._mended(partition, names))

    def admit(self) -> None:
        """Give those who join their share."""
        owed = -sum(self._excess[name] for name in self._joining) // _WHOLE
        takers = set(self._joining)
        while owed > 0 and takers:
            giver = self._serve(takers)
            owed -= giver is not None and giver not in self._joining

    def even_out(self) -> None:
        """Move replicas until no move brings two nodes closer to their shares."""
        has_moved = True
        while has_moved:
            has_moved = False
            takers = set(self._held)
            while takers:
                has_moved |= self._serve(takers) is not None

    def _mended(self, partition: int, names: list[str]) -> list[str]:
        now = self.sets[partition]

        def fullness(name: str) -> tuple[int, bytes]:
            return self._excess[name] - _WHOLE * (name in now), _score(partition, name)

        def claim(name: str) -> tuple[bool, int, bytes]:
            excess, score = fullness(name)
            return not (name in self._joining and excess <= -_WHOLE), excess, score

        kept = self._spread.fitting(sorted(names, key=fullness))
        while len(kept) < self._spread.n:
            emptiest = islice(self._spread.beside(kept, self._emptiest_first), _CHOICES_MAX)
            kept.append(min([*emptiest, *self._spread.beside(kept, now)], key=claim))
        return kept

    def _serve(self, takers: set[str]) -> str | None:
        """Move a replica to the emptiest taker from the fullest who can give one, and say who; or strike it off."""
        taker = next(filter(takers.__contains__, self._emptiest_first))
        for giver in reversed(self._emptiest_first):
            if self._excess[giver] - self._excess[taker] <= _WHOLE:
                break
            if choices := list(islice(self._passable(giver, taker), _CHOICES_MAX)):
                partition = max(choices, key=lambda partition: _score(partition, taker))
                self._put(partition, [taker if name == giver else name for name in self.sets[partition]])
                return giver
        takers.remove(taker)
        return None

    def _passable(self, giver: str, taker: str) -> Iterator[int]:
        """The partitions in which the taker may have the giver's place. Each search goes on where the last ended."""
        spread = self._spread
        held = self._held[giver]
        is_within_zone = spread.zones[giver] == spread.zones[taker]
        if not is_within_zone and not (spread.has_play(giver) and spread.has_play(taker)):
            return
        for _ in range(len(held)):
            partition = next(iter(held))
            held.move_to_end(partition)
            names = self.sets[partition]
            if taker not in names and (is_within_zone or taker in spread.beside(set(names) - {giver}, (taker,))):
                yield partition

    def _put(self, partition: int, names: list[str]) -> None:
        order = self._emptiest_first
        excess = self._excess
        for name in sorted(set(names).symmetric_difference(self.sets[partition])):
            del order[order.index(name, bisect_left(order, excess[name], key=excess.__getitem__))]
            if name in names:
                self._held[name][partition] = None
                excess[name] += _WHOLE
            else:
                del self._held[name][partition]
                excess[name] -= _WHOLE
            insort(order, name, key=excess.__getitem__)
        self.sets[partition] = names


def _ordered(before: Sequence[Sequence[str]], after: Sequence[Sequence[str]]) -> list[tuple[str, ...]]:
    """The new sets in the old order, newcomers last; in those that changed, first places are evened out."""
    sets = [
        [name for name in dict.fromkeys([*old, *new]) if name in new] for old, new in zip(before, after, strict=True)
    ]
    changed = [new for old, new in zip(before, sets, strict=True) if new != list(old)]
    firsts = Counter(names[0] for names in sets)
    has_moved = True
    while has_moved:
        has_moved = False
        for names in changed:
            name = min(names, key=firsts.__getitem__)
            if firsts[name] + 1 < firsts[names[0]]:
                firsts[name] += 1
                firsts[names[0]] -= 1
                names.insert(0, names.pop(names.index(name)))
                has_moved = True
    return [tuple(names) for names in sets]
