"""Network faults between nodes: partitions, delays, packet loss, duplication and reordering (see local/links.py)."""

from collections.abc import Mapping, Sequence

from kvstore.tools.local.links import NORMAL, links_between
from kvstore.tools.verify.faults.fault import Fault


class _PartitionFault(Fault):
    """Base class of the faults that cut all links between two groups of nodes."""

    min_duration_s = 1.5

    def _plan_partition(self, group: Sequence[str], others: Sequence[str]) -> str:
        """Plan a network partition between the nodes in `group` and those in `others`, and return its description.

        The extra nodes that join and leave during a test are on the side of `others`.
        """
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
    """Cuts one node off from all other nodes."""

    name = "isolate"

    def plan(self) -> str:
        return self._plan_partition([self._pick_victim()], self._cluster.others(self._victim))


class HalvesFault(_PartitionFault):
    """Partitions the cluster into two groups of nearly equal size, or cuts off one site if it has sites."""

    name = "halves"

    def plan(self) -> str:
        small, large = _split_in_half(self._rng.sample(self._cluster.names, len(self._cluster.names)))
        if len({*(sites := self._cluster.sites).values()}) > 1:
            site = [name for name in self._cluster.names if sites[name] == sites[small[0]]]
            small, large = sorted((site, self._cluster.others(*site)), key=len)
        self.victims = tuple(small)
        return self._plan_partition(small, large)


class BridgeFault(_PartitionFault):
    """Splits the cluster into two groups plus one node that reaches both, so each group sees its own majority."""

    name = "bridge"

    def plan(self) -> str:
        middle, *rest = self._rng.sample(self._cluster.names, len(self._cluster.names))
        return f"{self._plan_partition(*_split_in_half(rest))}, while {middle} reaches both sides"


def _split_in_half(names: Sequence[str]) -> tuple[list[str], list[str]]:
    """Split the names into two sorted halves. If their number is odd, the first half is the smaller one."""
    return sorted(names[: len(names) // 2]), sorted(names[len(names) // 2 :])


class OneWayFault(Fault):
    """Holds back all messages that one node sends, while that node still receives the messages of the others."""

    name = "one-way"
    min_duration_s = 2.0

    def plan(self) -> str:
        victim = self._pick_victim()
        self._sent = [pair for pair in self._cluster.links.pairs() if pair[0] == victim]
        return f"block all messages sent by {victim}"

    async def begin(self) -> None:
        self._cluster.links.change(self._sent, is_held=True)

    async def end(self) -> None:
        self._cluster.links.change(self._sent, is_held=False)


class _LinkFault(Fault):
    """Base class of the faults that delay, drop, duplicate or reorder traffic between all nodes.

    Such a fault counts as effective if the proxies between the nodes report affected frames.
    """

    min_duration_s = 1.5
    effect: str
    """The description of the fault that is shown to the user."""
    counter: str
    """The key in `LinkProxies.counters` that counts the frames affected by this fault."""
    counter_label: str
    """The words that follow the number of affected network frames in the report of the fault's effect."""
    conditions: Mapping[str, float]
    """The fields of `LinkConditions` that the fault sets, with their values."""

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
    """Delays every frame between nodes by a random time."""

    name = "slow"
    counter = "delayed"
    counter_label = "frames were delayed"

    def plan(self) -> str:
        delay_ms = self._rng.choice((20, 50, 100))
        self.conditions = {"delay_s": delay_ms / 1000, "jitter_s": delay_ms / 1000}
        return f"all links slow: {delay_ms} to {2 * delay_ms} ms each way"


class LossyLinksFault(_LinkFault):
    """Simulates packet loss: some frames stall as if waiting for a retransmission, and some connections break."""

    name = "lossy"
    counter = "stalled"
    counter_label = "frames were stalled by simulated packet loss"
    effect = "all links lossy: 2 % of frames wait 0.3 s, 0.2 % break the connection"
    conditions = {"stalls": 0.02, "stall_s": 0.3, "breaks": 0.002}  # noqa: RUF012 - never changed


class DuplicateFault(_LinkFault):
    """Delivers some frames between nodes twice."""

    name = "duplicate"
    counter = "doubled"
    counter_label = "frames were duplicated"
    effect = "20 % of frames are duplicated"
    conditions = {"doubles": 0.2}  # noqa: RUF012


class ReorderFault(_LinkFault):
    """Delivers some frames between nodes out of order."""

    name = "reorder"
    counter = "reordered"
    counter_label = "frames were reordered"
    effect = "20 % of frames are reordered"
    conditions = {"reorders": 0.2}  # noqa: RUF012
