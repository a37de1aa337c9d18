"""The epochs of a run as all nodes together have seen them, and what operators were told of them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from math import inf

from kvstore.cluster.membership.topology import ChangePhase, MembershipChange, Topology
from kvstore.cluster.rebalancing.outcomes import ChangePlan, ChangeProgress
from kvstore.storage.keyspace import partition_of
from tests.simulation.history import Violation


class Epochs:
    """Of one cluster."""

    def __init__(self, first: Topology) -> None:
        self.newest = first
        self._topologies = {first.epoch: first}
        self._began_s = {first.epoch: 0.0}
        self._entered_s: dict[tuple[str, int], float] = {}
        """By name and epoch."""
        self._broken: list[str] = []

    def entered(self, name: str, topology: Topology, now_s: float) -> None:
        """That node acts under it from now on."""
        known = self._topologies.setdefault(topology.epoch, topology)
        self._began_s.setdefault(topology.epoch, now_s)
        self._entered_s[name, topology.epoch] = now_s
        if known != topology:
            self._broken.append(f"two topologies have the epoch {known.epoch}: {known} and, at {name}, {topology}")
        if topology.epoch > self.newest.epoch:
            self.newest = topology

    def committed(self, plan: ChangePlan) -> None:
        """An operator was told that it has begun."""
        if not any(
            (move.number, move.steps) == (plan.epoch + 1, plan.steps) for move in self._moves(ChangePhase.ADMITTING)
        ):
            self._broken.append(f"{plan.steps} is said to be committed in epoch {plan.epoch}, and is not")

    def aborted(self, progress: ChangeProgress) -> None:
        """An operator was told this of an abort."""
        is_turned = any(move.number == progress.change for move in self._moves(ChangePhase.RETURNING))
        if progress.state in ("returning", "aborted") and not is_turned:
            self._broken.append(f"{progress.steps} is said to be aborted, and is not")

    def judge(self) -> None:
        """Raises Violation where one of these was not as it must be."""
        if self._broken:
            raise Violation(self._broken[0])

    def _moves(self, phase: ChangePhase) -> list[MembershipChange]:
        return [
            one.last_change for one in self._topologies.values() if one.last_change and one.last_change.phase is phase
        ]

    def given_up_since(self, since_s: float) -> set[str]:
        """Who was given up for dead, and did not know at that moment that it was removed."""
        names = set()
        for done in self._topologies.values():
            if done.last_change is not None and done.last_change.phase is ChangePhase.DONE:
                for name in done.names(done.last_change.given_up):
                    told_s = [s for (who, epoch), s in self._entered_s.items() if who == name and epoch >= done.epoch]
                    if min(told_s, default=inf) >= since_s:
                        names.add(name)
        return names

    def outlasting(self, key: bytes, since_s: float, until_s: float) -> Iterator[set[str]]:
        """Who held the key after each change that a node may have been in between these moments."""
        for ended in self._topologies.values():
            if ended.is_ending and self._began_s[ended.change.number] <= until_s:
                heard_s = [s for (_, epoch), s in self._entered_s.items() if epoch in (ended.epoch, ended.epoch + 1)]
                if since_s <= max(heard_s):
                    yield set(ended.names(ended.owners[partition_of(key, ended.partitions)]))

    @property
    def happened(self) -> dict[str, int]:
        """How often what was done."""
        done = self._moves(ChangePhase.DONE)
        counts = Counter(f"members changed: {step.split()[0]}" for move in done for step in move.steps)
        counts["given up for dead"] = sum(len(move.given_up) for move in done)
        counts["a change aborted"] = len(self._moves(ChangePhase.ABORTED))
        names = [one.name for one in (*self.newest.members, *self.newest.removed)]
        counts["admitted once more"] = len(names) - len(set(names))
        return dict(+counts)
