"""The base class of all faults.

A fault is planned, begun, observed while it is active, and ended. Each fault collects its own evidence that it had an
effect, because a run whose faults did nothing proves nothing.
"""

import math
import random
from abc import ABC, abstractmethod
from collections.abc import Iterable

from kvstore.tools.verify.faults.cluster import FaultyCluster


class FaultUnavailable(Exception):
    """A fault cannot be injected right now, for example because the cluster has not recovered from an earlier fault."""


class Fault(ABC):
    """One injection of a fault into a cluster, with randomly chosen victim nodes. Each instance is used only once."""

    name: str
    """The fault's name in the `--faults` option."""
    min_duration_s = 0.5
    """The shortest duration at which the fault has a noticeable effect."""
    max_duration_s = math.inf
    """The duration beyond which the fault has no additional effect."""
    loses_a_disk = False
    """True if the fault destroys a node's data. Three replicas cannot tolerate two such faults at the same time."""
    counts_all_clients = False
    """True if the operations of all clients are counted, although the fault targets particular nodes."""
    _victim: str
    """The name of the affected node, for faults that affect exactly one node."""

    begin_s: float | None = None
    end_s: float | None = None
    evidence: str | None = None
    """A description of the fault's observed effect, or None if no effect has been observed."""
    skip_reason: str | None = None
    """Why the fault was not injected, or None if it was not skipped."""
    failed_operations = 0
    """The number of operations that failed or had an unknown outcome while the fault was active.

    If the fault targets particular nodes, only clients that send all their requests to one of those nodes are counted,
    unless `counts_all_clients` is set.
    """
    slow_operations = 0
    """The number of unusually slow operations while the fault was active, counted like `failed_operations`."""

    def __init__(self, cluster: FaultyCluster, rng: random.Random, duration_s: float) -> None:
        """Plan the fault. `duration_s` is clamped to the range from `min_duration_s` to `max_duration_s`."""
        self._cluster = cluster
        self._rng = rng
        self.duration_s = round(min(max(self.min_duration_s, duration_s), self.max_duration_s), 1)
        self.victims: tuple[str, ...] = ()
        """The nodes whose clients should notice the fault."""
        self.description = self.plan()
        """A short description of what the fault does and to which nodes."""

    @property
    def has_begun(self) -> bool:
        """True if the fault was started and not skipped."""
        return self.begin_s is not None and self.skip_reason is None

    @property
    def had_effect(self) -> bool:
        """True if a node or proxy reported an effect of the fault, or requests to the targeted nodes failed."""
        return self.has_begun and (self.evidence is not None or (bool(self.victims) and self.failed_operations > 0))

    @abstractmethod
    def plan(self) -> str:
        """Choose the nodes that the fault targets and its other parameters, and return a description of the fault.

        This method must not touch the running cluster, so that the random seed alone determines all faults before the
        test starts.
        """

    @abstractmethod
    async def begin(self) -> None:
        """Inject the fault. Raise FaultUnavailable if that is not possible right now."""

    async def observe(self) -> str | None:
        """Return a description of the fault's visible effect, or None if there is none yet. This is called repeatedly.

        By default, the effect is that another node reports the victim as suspect or down.
        """
        return await self._find_unreachable((observer, self._victim) for observer in self._cluster.others(self._victim))

    async def end(self) -> None:  # noqa: B027
        """Remove the fault, without waiting for the nodes to recover. By default, nothing is left to undo."""

    def _pick_victim(self) -> str:
        """Choose a random node as the only target of the fault, and return its name."""
        return self._set_victim(self._rng.choice(self._cluster.names))

    def _set_victim(self, name: str) -> str:
        self._victim = name
        self.victims = (name,)
        return name

    async def _find_unreachable(self, pairs: Iterable[tuple[str, str]]) -> str | None:
        """Return a sentence such as "n1 reported n2 as down", or None if no node is reported as suspect or down.

        In each of the `pairs`, the first node is asked about the second.
        """
        for observer, name in pairs:
            if (state := (await self._cluster.member(observer, name)).get("state")) in {"suspect", "down"}:
                return f"{observer} reported {name} as {state}"
        return None
