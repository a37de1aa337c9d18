"""A model of changes to the token table that some members miss, with the product's TokenLease.

Five members exchange delayed heartbeats and copies across changing partitions. They lose their disks, and enter new
epochs. The table is a register on three of them, and the coordinator of a change may die before it tells anybody. A
copy that is confirmed since some time must have every change that was acknowledged before that time.
"""

from collections.abc import Callable, Set
from functools import cache, partial
from random import Random

from msgspec.structs import replace

from kvstore.cluster.membership.topology import Topology, initial_topology
from kvstore.cluster.protocol.messages.tokens import CopyVersion, TableCopy
from kvstore.cluster.tokens.lease import ReadStart, SavedCopy, TokenLease
from tests.simulation.protocol.policy_lease_model import MemberClock

STEP_S = 0.1
STEPS = 200
MEMBERS = range(5)
REPLICAS = {0, 1, 2}
ESCAPE = "a confirmed copy lacks an acknowledged change"


@cache
def _topology(epoch: int) -> Topology:
    addresses = {f"n{number}": ("localhost", 7000 + number) for number in MEMBERS}
    return replace(initial_topology("model", addresses, {}, len(REPLICAS), 1), epoch=epoch)


class TokenLeaseModel:
    def __init__(self, seed: int, lease_type: type[TokenLease] = TokenLease) -> None:
        self.random = Random(seed)
        self.lease_type = lease_type
        self.clock = MemberClock(1.0)
        self.epoch = 1
        self.leases = {member: self._start(member, None) for member in MEMBERS}
        self.cut_off: set[int] = set()
        self.pending: list[tuple[int, Callable[[], object]]] = []
        self.step = self.committed = self.confirmations_without_replicas = 0
        self.acknowledged = [0]
        """The newest acknowledged version at the end of each step."""

    def _start(self, member: int, saved: SavedCopy | None) -> TokenLease:
        return self.lease_type(member, self.clock, lambda: _topology(self.epoch), dict, lambda: True, saved)

    def violation(self) -> str | None:
        for self.step in range(1, STEPS):
            self.clock.running_s = self.clock.wall_s = self.step * STEP_S
            self.acknowledged.append(self.acknowledged[-1])
            self._inject_faults()
            self._read_and_change()
            self._exchange_messages()
            since = max(0, self.step - self.random.choice((1, 2, 5)))
            for member, lease in self.leases.items():
                if lease.copy and lease.is_confirmed_since(since * STEP_S):
                    self.confirmations_without_replicas += not self._reaches_table(member)
                    if lease.copy.version < self.acknowledged[since]:
                        return ESCAPE
        return None

    def _side_of(self, member: int) -> set[int]:
        return self.cut_off if member in self.cut_off else set(MEMBERS) - self.cut_off

    def _reaches_table(self, member: int) -> bool:
        return len(self._side_of(member) & REPLICAS) >= 2

    def _later(self, effect: Callable[[], object]) -> None:
        self.pending.append((self.step + self.random.choice((0, 0, 0, 1, 1, 12)), effect))

    def _send(self, sender: int, receiver: int, effect: Callable[[], object]) -> None:
        if receiver in self._side_of(sender):
            self._later(effect)

    def _inject_faults(self) -> None:
        random = self.random
        if random.random() < 0.15:
            self.cut_off = set(random.choice(((), (0, 1), (3, 4), random.sample(MEMBERS, 2))))
            if random.random() < 0.3:
                member = random.choice((2, random.choice(MEMBERS[1:])))  # Member 2 links the two likely majorities.
                self.leases[member] = self._start(member, None)
        if random.random() < 0.01:
            self.epoch += 1

    def _read_and_change(self) -> None:
        for member, lease in self.leases.items():
            if self._reaches_table(member) and self.random.random() < 0.15:
                finish = partial(lease.note_read, lease.begin_read(), self.committed, b"")
                self.pending.append((self.step + self.random.choice((0, 1, 5, 12)), finish))
        coordinator = self.random.choice(MEMBERS)
        if self.random.random() < 0.3 and self._reaches_table(coordinator):
            self.committed += 1
            if self.random.random() < 0.8:
                copy, stored = TableCopy(self.epoch, self.committed, b""), set[int]()
                for member in MEMBERS:
                    self._send(coordinator, member, partial(self._store, coordinator, member, copy, stored))

    def _store(self, coordinator: int, member: int, copy: TableCopy, stored: set[int]) -> None:
        if self.leases[member].adopt(copy):
            stored.add(member)
        if copy.epoch == self.epoch and self.leases[coordinator].is_majority(stored):
            self.acknowledged[-1] = max(self.acknowledged[-1], copy.version)

    def _exchange_messages(self) -> None:
        for asker in MEMBERS:
            for member in MEMBERS:
                if member != asker:
                    self._send(asker, member, partial(self._reply, asker, member, self.clock.running_s))
        due = [effect for step, effect in self.pending if step <= self.step]
        self.pending = [(step, effect) for step, effect in self.pending if step > self.step]
        for effect in due:
            effect()

    def _reply(self, asker: int, member: int, sent_s: float) -> None:
        report, copy = self.leases[member].report(), self.leases[member].copy

        def on_reply() -> None:
            if self.leases[asker].note_report(member, report, sent_s, int(1000 * sent_s)) and copy:
                self._send(member, asker, partial(self.leases[asker].adopt, copy))

        self._send(member, asker, on_reply)


def is_correct(seed: int) -> bool:
    return TokenLeaseModel(seed).violation() is None


# -- mutants -----------------------------------------------------------------------------------------------------------


class TakesTwoForAMajority(TokenLease):
    def is_majority(self, node_ids: Set[int]) -> bool:
        return len(node_ids) >= 2


class IgnoresNewerCopies(TokenLease):
    def note_report(self, node_id: int, report: CopyVersion | None, sent_s: float, sent_ms: int) -> bool:
        return super().note_report(node_id, report and replace(report, version=0), sent_s, sent_ms)


class CountsFromTheReply(TokenLease):
    def note_report(self, node_id: int, report: CopyVersion | None, sent_s: float, sent_ms: int) -> bool:
        return super().note_report(node_id, report, self._now_s(), self._wall_ms())


class GrantsWithAFetchedCopy(TokenLease):
    def adopt(self, copy: TableCopy) -> bool:
        if self.copy is None and copy.epoch == self._topology().epoch:
            return self.note_read(self.begin_read(), copy.version, copy.table)
        return super().adopt(copy)


class LetsALateReadWin(TokenLease):
    def note_read(self, start: ReadStart, version: int, table: bytes | None) -> bool:
        return super().note_read(start._replace(copy=self.copy), version, table)
