"""The history of all topology epochs in a run, checked against the responses that operators received."""

from collections import Counter
from collections.abc import Iterator
from math import inf

from kvstore.cluster.membership.topology import ChangePhase, MembershipChange, Topology
from kvstore.cluster.rebalancing.outcomes import ChangePlan, ChangeProgress
from kvstore.storage.keyspace import partition_of
from tests.simulation.history import Violation


class EpochHistory:
    """Records the epochs that the nodes enter, and checks that each epoch has exactly one topology."""

    def __init__(self, first_topology: Topology) -> None:
        self.newest = first_topology
        self._topologies = {first_topology.epoch: first_topology}
        self._began_s = {first_topology.epoch: 0.0}
        self._entered_s: dict[tuple[str, int], float] = {}
        """The time at which a node entered an epoch, by node name and epoch."""
        self._violations: list[str] = []

    def note_entered(self, name: str, topology: Topology, now_s: float) -> None:
        """Record that the named node has entered the topology."""
        known = self._topologies.setdefault(topology.epoch, topology)
        self._began_s.setdefault(topology.epoch, now_s)
        self._entered_s[name, topology.epoch] = now_s
        if known != topology:
            self._violations.append(f"Two topologies have the epoch {known.epoch}: {known} and, at {name}, {topology}")
        if topology.epoch > self.newest.epoch:
            self.newest = topology

    def note_committed(self, plan: ChangePlan) -> None:
        """Check that a membership change which was reported as committed has really begun."""
        if not any(
            (change.number, change.steps) == (plan.epoch + 1, plan.steps)
            for change in self._changes(ChangePhase.ADMITTING)
        ):
            self._violations.append(f"{plan.steps} was reported as committed in epoch {plan.epoch}, but never began")

    def note_aborted(self, progress: ChangeProgress) -> None:
        """Check that a membership change which was reported as aborted is really being rolled back."""
        is_returning = any(change.number == progress.change for change in self._changes(ChangePhase.RETURNING))
        if progress.state in ("returning", "aborted") and not is_returning:
            self._violations.append(f"{progress.steps} was reported as aborted, but was not rolled back")

    def check(self) -> None:
        """Raise Violation for the first inconsistency that was recorded."""
        if self._violations:
            raise Violation(self._violations[0])

    def _changes(self, phase: ChangePhase) -> list[MembershipChange]:
        return [
            topology.last_change
            for topology in self._topologies.values()
            if topology.last_change and topology.last_change.phase is phase
        ]

    def given_up_since(self, since_s: float) -> set[str]:
        """Return the nodes that were given up as dead, and had not learned of their removal before `since_s`."""
        return {name for name, _, learned_s in self.given_up_periods() if learned_s >= since_s}

    def given_up_periods(self) -> Iterator[tuple[str, float, float]]:
        """Yield each node that was given up as dead, when its removal began, and when it learned of the removal."""
        for done in self._topologies.values():
            if done.last_change is not None and done.last_change.phase is ChangePhase.DONE:
                for name in done.names(done.last_change.given_up):
                    learned_s = [
                        time_s
                        for (node, epoch), time_s in self._entered_s.items()
                        if node == name and epoch >= done.epoch
                    ]
                    yield name, self._began_s[done.last_change.number], min(learned_s, default=inf)

    def replica_counts_since(self, epoch: int) -> list[int]:
        """Return the N of this epoch and of each later one."""
        return [topology.n for topology in self._topologies.values() if topology.epoch >= epoch]

    def surviving_replica_sets(self, key: bytes, since_s: float, until_s: float) -> Iterator[set[str]]:
        """Yield the key's replicas after each membership change that may have been in progress in this interval."""
        for ended in self._topologies.values():
            if ended.is_ending and self._began_s[ended.change.number] <= until_s:
                heard_s = [
                    time_s for (_, epoch), time_s in self._entered_s.items() if epoch in (ended.epoch, ended.epoch + 1)
                ]
                if since_s <= max(heard_s):
                    yield set(ended.names(ended.owners[partition_of(key, ended.partitions)]))

    @property
    def event_counts(self) -> dict[str, int]:
        """How often each kind of membership event occurred."""
        done = self._changes(ChangePhase.DONE)
        counts = Counter(f"members changed: {step.split()[0]}" for change in done for step in change.steps)
        counts["node given up as dead"] = sum(len(change.given_up) for change in done)
        counts["membership change aborted"] = len(self._changes(ChangePhase.ABORTED))
        names = [member.name for member in (*self.newest.members, *self.newest.removed)]
        counts["removed node joined again"] = len(names) - len(set(names))
        return dict(+counts)
