"""Faults of the network between the nodes: cut, one way, slow, lossy, doubling and reordering (see links.py)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from kvstore.tools.verify.faults.fault import Fault
from kvstore.tools.verify.faults.links import NORMAL, links_between


class _PartitionFault(Fault):
    """Two groups don't hear each other."""

    min_duration_s = 1.5

    def _plan_partition(self, group: Sequence[str], others: Sequence[str]) -> str:
        """From whom whom; to be cut in both directions. Guests are among the others."""
        self._pairs = links_between(group, others)
        self._cut = links_between(group, [*others, *self._cluster.spares])
        return f"cut {'+'.join(group)} from {'+'.join(others)}"

    async def begin(self) -> None:
        self._cluster.links.cut_pairs(self._cut)

    async def observe(self) -> str | None:
        return await self._find_unreachable(self._pairs)

    async def end(self) -> None:
        self._cluster.links.reconnect(self._cut)


class IsolateFault(_PartitionFault):
    """One node hears nobody."""

    name = "isolate"

    def plan(self) -> str:
        return self._plan_partition([self._pick_victim()], self._cluster.others(self._victim))


class HalvesFault(_PartitionFault):
    """Two groups, as equal as can be."""

    name = "halves"

    def plan(self) -> str:
        small, large = _split_in_half(self._rng.sample(self._cluster.names, len(self._cluster.names)))
        self.victims = tuple(small)
        return self._plan_partition(small, large)


class BridgeFault(_PartitionFault):
    """Two groups that hear only one node in common: everybody sees a majority, and not the same one."""

    name = "bridge"

    def plan(self) -> str:
        middle, *rest = self._rng.sample(self._cluster.names, len(self._cluster.names))
        return f"{self._plan_partition(*_split_in_half(rest))}, {middle} hears all"


def _split_in_half(names: Sequence[str]) -> tuple[list[str], list[str]]:
    """The first half is the smaller one."""
    return sorted(names[: len(names) // 2]), sorted(names[len(names) // 2 :])


class OneWayFault(Fault):
    """What one node sends arrives nowhere; what others send arrives there."""

    name = "one-way"
    min_duration_s = 2.0

    def plan(self) -> str:
        return f"nothing that {self._pick_victim()} sends arrives"

    async def begin(self) -> None:
        self._hold(True)

    async def end(self) -> None:
        self._hold(False)

    def _hold(self, is_held: bool) -> None:
        sent = [pair for pair in self._cluster.links.pairs() if pair[0] == self._victim]
        self._cluster.links.change(sent, is_held=is_held)


class _LinkFault(Fault):
    """All links, in a way that is counted frame by frame."""

    min_duration_s = 1.5
    effect: str
    """What it does, in words."""
    counter: str
    """As links.py counts it."""
    counter_label: str
    """What that is, in words."""
    conditions: Mapping[str, float]

    def plan(self) -> str:
        return self.effect

    async def begin(self) -> None:
        self._before = self._cluster.links.counters[self.counter]
        self._cluster.links.change(self._cluster.links.pairs(), **self.conditions)

    async def observe(self) -> str | None:
        count = self._cluster.links.counters[self.counter] - self._before
        return f"{count} {self.counter_label}" if count else None

    async def end(self) -> None:
        normal = {name: getattr(NORMAL, name) for name in self.conditions}
        self._cluster.links.change(self._cluster.links.pairs(), **normal)


class SlowLinksFault(_LinkFault):
    """Every frame is late, each by another time."""

    name = "slow"
    counter = "delayed"
    counter_label = "frames came late"

    def plan(self) -> str:
        delay_ms = self._rng.choice((20, 50, 100))
        self.conditions = {"delay_s": delay_ms / 1000, "jitter_s": delay_ms / 1000}
        return f"all links slow: {delay_ms} to {2 * delay_ms} ms each way"


class LossyLinksFault(_LinkFault):
    """Frames wait for lost packets to be sent again, and connections break."""

    name = "lossy"
    counter = "stalled"
    counter_label = "frames waited for a lost packet"
    effect = "all links lossy: 2 % of frames wait 0.3 s, 0.2 % break the connection"
    conditions = {"stalls": 0.02, "stall_s": 0.3, "breaks": 0.002}  # noqa: RUF012 - never changed


class DuplicateFault(_LinkFault):
    """Frames come twice."""

    name = "duplicate"
    counter = "doubled"
    counter_label = "frames came twice"
    effect = "20 % of frames come twice"
    conditions = {"doubles": 0.2}  # noqa: RUF012


class ReorderFault(_LinkFault):
    """Frames overtake one another."""

    name = "reorder"
    counter = "reordered"
    counter_label = "frames were overtaken"
    effect = "20 % of frames are overtaken by later ones"
    conditions = {"reorders": 0.2}  # noqa: RUF012
