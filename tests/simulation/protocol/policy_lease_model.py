"""A model of policy changes that some members miss, with the product's PolicyLease.

Members exchange delayed heartbeats, are cut off and suspended, and read the table late. Their clocks run at slightly
different rates, and distant members get longer grants. No member may hold a lease on a table that is older than the
last change which is in force.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache, partial
from random import Random

from kvstore.cluster.history.lease import EXPIRED_AFTER_S, LEASE_S, PolicyLease
from kvstore.cluster.membership.distances import ROUTE_S_MAX
from kvstore.cluster.membership.topology import Topology, initial_topology

STEP_S = 0.05
STEPS = 300
ESCAPE = "a strong write follows an earlier policy"


@dataclass
class MemberClock:
    rate: float
    running_s: float = 0.0
    wall_s: float = 0.0

    def monotonic_s(self) -> float:
        return self.running_s

    def wall_ms(self) -> int:
        return int(1000 * self.wall_s)


@cache
def _topology(members: int) -> Topology:
    addresses = {f"n{number}": ("localhost", 7000 + number) for number in range(members)}
    return initial_topology("model", addresses, dict.fromkeys(addresses, ""), 3, 16)


class PolicyLeaseModel:
    def __init__(self, seed: int, lease_type: type[PolicyLease] = PolicyLease) -> None:
        self.random = random = Random(seed)
        topology = _topology(random.choice((3, 5)))
        self.members = list(topology.by_node_id)
        self.clocks = {member: MemberClock(random.uniform(0.97, 1.03)) for member in self.members}
        self.leases = {member: lease_type(member, clock, lambda: topology, 0) for member, clock in self.clocks.items()}
        for lease in self.leases.values():
            lease.note_table(0, 0.0, 0)
        self.round_trip_s = random.choice((0.0, ROUTE_S_MAX))
        self.cut_off: set[int] = set()
        self.suspended: set[int] = set()
        self.messages: list[tuple[int, int, int, Callable[[], None]]] = []
        """The step from which each message may arrive, its sender, its receiver, and its effect."""
        self.step = self.stored = self.in_force = 0
        self.adopted_s: dict[int, float] = {}
        """When each member's confirmation of the stored table reached the first member, which makes all changes."""

    def violation(self) -> str | None:
        for self.step in range(STEPS):
            self._pass_time()
            self._exchange_messages()
            self._change_policy()
            for member, lease in self.leases.items():
                if member not in self.suspended and lease.is_held() and lease.version < self.in_force:
                    return ESCAPE
        return None

    def _pass_time(self) -> None:
        random, others = self.random, self.members[1:]
        if random.random() < 0.03:
            self.cut_off = set(random.sample(others, random.randint(0, 2)))
        if random.random() < 0.02:
            self.suspended = set(random.sample(others, random.randint(0, 1)))
        for member, clock in self.clocks.items():
            clock.wall_s += STEP_S * clock.rate
            if member not in self.suspended:
                clock.running_s += STEP_S * clock.rate

    def _send(self, sender: int, receiver: int, effect: Callable[[], None]) -> None:
        if (sender in self.cut_off) == (receiver in self.cut_off):
            self.messages.append((self.step + self.random.choice((0, 0, 1, 2, 30)), sender, receiver, effect))

    def _exchange_messages(self) -> None:
        for sender, clock in self.clocks.items():
            if sender not in self.suspended and (self.step + sender) % 4 == 0:
                for receiver in self.clocks.keys() - {sender}:
                    self._send(
                        sender, receiver, partial(self._reply, sender, receiver, clock.running_s, clock.wall_ms())
                    )
        waiting, self.messages = self.messages, []
        for message in waiting:
            due, _, receiver, effect = message
            if due <= self.step and receiver not in self.suspended:
                effect()
            else:
                self.messages.append(message)

    def _reply(self, asker: int, member: int, sent_s: float, sent_ms: int) -> None:
        version, length_s = self.leases[member].version, self.leases[member].grant(self.round_trip_s)
        self._send(member, asker, partial(self.leases[asker].note_reply, member, version, sent_s, sent_ms, length_s))

    def _change_policy(self) -> None:
        first = self.members[0]
        if self.in_force == self.stored and self.random.random() < 0.1:
            self.stored, self.adopted_s = self.stored + 1, {}
        for member in self.leases.keys() - self.cut_off - self.suspended - self.adopted_s.keys():
            if self.random.random() < (0.02 if member == self.members[-1] else 0.5):
                clock = self.clocks[member]
                self.leases[member].note_table(self.stored, clock.running_s, clock.wall_ms())
                age_s = clock.running_s - self.leases[member].version_since_s
                self.adopted_s[member] = self.clocks[first].running_s - age_s
        if len(self.adopted_s) == len(self.members) or self.leases[first].is_in_force(self.adopted_s):
            self.in_force = self.stored


def is_correct(seed: int) -> bool:
    return PolicyLeaseModel(seed).violation() is None


# -- mutants -----------------------------------------------------------------------------------------------------------


class DoesNotAwaitExpiry(PolicyLease):
    def is_in_force(self, adopted_s: Mapping[int, float]) -> bool:
        return super().is_in_force({member: since_s - EXPIRED_AFTER_S for member, since_s in adopted_s.items()})


class CountsMembersInsteadOfReplicas(PolicyLease):
    def is_in_force(self, adopted_s: Mapping[int, float]) -> bool:
        settled = sum(since_s + EXPIRED_AFTER_S <= self._now_s() for since_s in adopted_s.values())
        return 2 * settled > len(self._topology().members)


class ForgetsLongGrants(PolicyLease):
    def grant(self, round_trip_s: float) -> float:
        return LEASE_S + round_trip_s


class IgnoresNewerTables(PolicyLease):
    def note_reply(self, node_id: int, version: int, sent_s: float, sent_ms: int, length_s: float) -> None:
        super().note_reply(node_id, 0, sent_s, sent_ms, length_s)


class CountsFromTheReply(PolicyLease):
    def note_reply(self, node_id: int, version: int, sent_s: float, sent_ms: int, length_s: float) -> None:
        super().note_reply(node_id, version, self._now_s(), self._wall_ms(), length_s)


class IgnoresSuspension(PolicyLease):
    def note_reply(self, node_id: int, version: int, sent_s: float, sent_ms: int, length_s: float) -> None:
        super().note_reply(node_id, version, sent_s, 1 << 60, length_s)
