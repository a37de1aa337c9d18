"""What a fault is: it begins, it is looked at while it acts, it ends. Each kind proves for itself that it acted."""

from __future__ import annotations

import math
import random
from abc import ABC, abstractmethod
from collections.abc import Iterable

from kvstore.tools.verify.faults.cluster import FaultyCluster


class FaultUnavailable(Exception):
    """The fault can't begin as things stand, and says why: another one has not healed yet, or a tool is missing."""


class Fault(ABC):
    """One fault on one cluster, drawn with its victims. Used once."""

    name: str
    """As --faults has it."""
    min_duration_s = 0.5
    """Acting for less it would not be felt."""
    max_duration_s = math.inf
    """Acting for longer it would do nothing more."""
    loses_a_disk = False
    """Two of that kind at once are more than three replicas can do without."""
    _victim: str
    """Where there is only one."""

    begin_s: float | None = None
    end_s: float | None = None
    evidence: str | None = None
    """What was seen of it, in words."""
    skip_reason: str | None = None
    """Why it did not begin, or what went wrong."""
    failed_operations = 0
    """Calls that failed or whose end is unknown, while it acted; of its victims' own clients where it has victims."""
    slow_operations = 0

    def __init__(self, cluster: FaultyCluster, rng: random.Random, duration_s: float) -> None:
        """for_s: how long it acts, if that is long enough to be felt."""
        self._cluster = cluster
        self._rng = rng
        self.duration_s = round(min(max(self.min_duration_s, duration_s), self.max_duration_s), 1)
        self.victims: tuple[str, ...] = ()
        """Nodes whose clients must notice."""
        self.description = self.plan()
        """What it does to whom, in a few words."""

    @property
    def has_begun(self) -> bool:
        """Whether it was tried at all."""
        return self.begin_s is not None and self.skip_reason is None

    @property
    def had_effect(self) -> bool:
        """Whether nodes or links have shown it, or clients of its victims have felt it."""
        return self.has_begun and (self.evidence is not None or (bool(self.victims) and self.failed_operations > 0))

    @abstractmethod
    def plan(self) -> str:
        """Chooses victims and sizes, and says so. Nothing else: a seed must tell the plan before anything happens."""

    @abstractmethod
    async def begin(self) -> None:
        """From here on it acts. Raises FaultUnavailable."""

    async def observe(self) -> str | None:
        """What nodes or links show of it, in words; None while nothing is seen. Called again and again.

        Most victims are away: another node says that it does not hear them.
        """
        return await self._find_unreachable((observer, self._victim) for observer in self._cluster.others(self._victim))

    @abstractmethod
    async def end(self) -> None:
        """Takes back what it did, without waiting for the nodes to be well."""

    def _pick_victim(self) -> str:
        """Some node, the only victim."""
        return self._set_victim(self._rng.choice(self._cluster.names))

    def _set_victim(self, name: str) -> str:
        self._victim = name
        self.victims = (name,)
        return name

    async def _find_unreachable(self, pairs: Iterable[tuple[str, str]]) -> str | None:
        """Which first node of a pair says that it does not hear the second."""
        for observer, name in pairs:
            if (state := (await self._cluster.member(observer, name)).get("state")) in {"suspect", "down"}:
                return f"{observer} called {name} {state}"
        return None
