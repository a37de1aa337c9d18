"""Faults of the network between the nodes: cut, one way, slow, lossy, doubling and reordering (see links.py)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from kvstore.tools.verify.faults.fault import Fault
from kvstore.tools.verify.faults.links import CALM, between


class _Cut(Fault):
    """Two groups don't hear each other."""

    minimum_s = 1.5

    def _part(self, ones: Sequence[str], others: Sequence[str]) -> str:
        """From whom whom; to be cut in both directions. Guests are among the others."""
        self._pairs = between(ones, others)
        self._cut = between(ones, [*others, *self._cluster.guests])
        return f"cut {'+'.join(ones)} from {'+'.join(others)}"

    async def begin(self) -> None:
        self._cluster.links.cut_pairs(self._cut)

    async def look(self) -> str | None:
        return await self._away(self._pairs)

    async def end(self) -> None:
        self._cluster.links.mend(self._cut)


class Isolate(_Cut):
    """One node hears nobody."""

    name = "isolate"

    def draw(self) -> str:
        return self._part([self._one()], self._cluster.others(self._victim))


class Halves(_Cut):
    """Two groups, as equal as can be."""

    name = "halves"

    def draw(self) -> str:
        small, large = _halved(self._dice.sample(self._cluster.names, len(self._cluster.names)))
        self.victims = tuple(small)
        return self._part(small, large)


class Bridge(_Cut):
    """Two groups that hear only one node in common: everybody sees a majority, and not the same one."""

    name = "bridge"

    def draw(self) -> str:
        middle, *rest = self._dice.sample(self._cluster.names, len(self._cluster.names))
        return f"{self._part(*_halved(rest))}, {middle} hears all"


def _halved(names: Sequence[str]) -> tuple[list[str], list[str]]:
    """The first half is the smaller one."""
    return sorted(names[: len(names) // 2]), sorted(names[len(names) // 2 :])


class OneWay(Fault):
    """What one node sends arrives nowhere; what others send arrives there."""

    name = "one-way"
    minimum_s = 2.0

    def draw(self) -> str:
        return f"nothing that {self._one()} sends arrives"

    async def begin(self) -> None:
        self._hold(True)

    async def end(self) -> None:
        self._hold(False)

    def _hold(self, is_held: bool) -> None:
        sent = [pair for pair in self._cluster.links.pairs() if pair[0] == self._victim]
        self._cluster.links.change(sent, is_held=is_held)


class _Disturbed(Fault):
    """All links, in a way that is counted frame by frame."""

    minimum_s = 1.5
    effect: str
    """What it does, in words."""
    counted: str
    """As links.py counts it."""
    shows: str
    """What that is, in words."""
    weather: Mapping[str, float]

    def draw(self) -> str:
        return self.effect

    async def begin(self) -> None:
        self._before = self._cluster.links.seen[self.counted]
        self._cluster.links.change(self._cluster.links.pairs(), **self.weather)

    async def look(self) -> str | None:
        count = self._cluster.links.seen[self.counted] - self._before
        return f"{count} {self.shows}" if count else None

    async def end(self) -> None:
        calm = {name: getattr(CALM, name) for name in self.weather}
        self._cluster.links.change(self._cluster.links.pairs(), **calm)


class Slow(_Disturbed):
    """Every frame is late, each by another time."""

    name = "slow"
    counted = "delayed"
    shows = "frames came late"

    def draw(self) -> str:
        delay_ms = self._dice.choice((20, 50, 100))
        self.weather = {"delay_s": delay_ms / 1000, "jitter_s": delay_ms / 1000}
        return f"all links slow: {delay_ms} to {2 * delay_ms} ms each way"


class Lossy(_Disturbed):
    """Frames wait for lost packets to be sent again, and connections break."""

    name = "lossy"
    counted = "stalled"
    shows = "frames waited for a lost packet"
    effect = "all links lossy: 2 % of frames wait 0.3 s, 0.2 % break the connection"
    weather = {"stalls": 0.02, "stall_s": 0.3, "breaks": 0.002}  # noqa: RUF012 - never changed


class Duplicate(_Disturbed):
    """Frames come twice."""

    name = "duplicate"
    counted = "doubled"
    shows = "frames came twice"
    effect = "20 % of frames come twice"
    weather = {"doubles": 0.2}  # noqa: RUF012


class Reorder(_Disturbed):
    """Frames overtake one another."""

    name = "reorder"
    counted = "reordered"
    shows = "frames were overtaken"
    effect = "20 % of frames are overtaken by later ones"
    weather = {"reorders": 0.2}  # noqa: RUF012
