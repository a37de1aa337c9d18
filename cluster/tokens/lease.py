"""Decides whether a node's copy of the token table is current while the table's replicas are down. It does no I/O.

A change is acknowledged only once a majority of the members has it on disk. A copy is therefore as new as every change
that was acknowledged before a time if a majority has granted it a lease (membership/table_lease.py) since that time.

A member grants leases only after a strong read of its own, which it must repeat after each event that could hide an
acknowledged change from it:

- The topology epoch has changed. The majority is then another one, and a forced recovery can lower the table's version.
- The member has lost state, and perhaps a copy that it had confirmed.
- The upgrade gate of 0.7.0 has recorded another protocol for a member. A data directory can have a copy from before a
  rollback to an earlier release, which acknowledged changes without telling the members.
"""

from collections.abc import Callable, Collection, Set
from math import inf
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from kvstore.cluster.membership.table_lease import TableLease
from kvstore.cluster.membership.topology import ChangePhase, Topology
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.protocol.messages.tokens import CopyVersion, TableCopy
from kvstore.cluster.runtime.clock import Clock

LEASE_S = 4.0
"""How long a node trusts its tokens, counted from when it asked for their confirmation. A revoked token must stop
working within five seconds at any distance, and this value leaves one of them for requests in progress.
"""

Generations = dict[int, int]


class SavedCopy(msgspec.Struct, frozen=True):
    """The stored form of a member's copy."""

    cluster_id: str
    copy: TableCopy
    generations: Generations | None = None
    """Those of 0.7.0's upgrade gate when the member began its own strong read, or None if it needs such a read."""


class ReadStart(NamedTuple):
    """A member's state at the start of a strong read."""

    topology: Topology
    generations: Generations
    copy: TableCopy | None


class TokenLease(TableLease):
    def __init__(
        self,
        node_id: int,
        clock: Clock,
        topology: Callable[[], Topology],
        generations: Callable[[], Generations],
        is_intact: Callable[[], bool],
        saved: SavedCopy | None,
    ) -> None:
        super().__init__(node_id, clock, topology)
        self._generations = generations
        self._is_intact = is_intact
        self.saved = saved
        self._grants_epoch = topology().epoch

    @property
    def copy(self) -> TableCopy | None:
        """This node's copy, if it has one for the current topology."""
        saved, topology = self.saved, self._topology()
        if saved is None or (saved.cluster_id, saved.copy.epoch) != (topology.cluster_id, topology.epoch):
            return None
        return saved.copy

    @property
    def needs_read(self) -> bool:
        """True if only a strong read is missing for this node to grant leases."""
        return self._may_grant() and not self._has_read()

    def _may_grant(self) -> bool:
        return self._is_intact() and minority_can_stop_reads(self._topology())

    def _has_read(self) -> bool:
        return self.saved is not None and self.copy is not None and self.saved.generations == self._generations()

    def report(self) -> CopyVersion | None:
        """Return the version for a heartbeat reply, or None if this node must not grant a lease."""
        copy = self.copy
        return CopyVersion(copy.epoch, copy.version) if copy and self._may_grant() and self._has_read() else None

    def begin_read(self) -> ReadStart:
        return ReadStart(self._topology(), self._generations(), self.copy)

    def note_read(self, start: ReadStart, version: int, table: bytes | None) -> bool:
        """Adopt the result of a strong read. Return False if the topology has changed since it began."""
        topology, own = self._topology(), self.copy
        if (start.topology.cluster_id, start.topology.epoch) != (topology.cluster_id, topology.epoch):
            return False
        # Only a copy that has arrived during the read can be more recent than its result.
        if own is None or version > own.version or (version < own.version and own is start.copy):
            own = TableCopy(topology.epoch, version, table)
        self.saved = SavedCopy(topology.cluster_id, own, start.generations)
        return True

    def adopt(self, copy: TableCopy) -> bool:
        """Adopt a peer's copy if it is newer. Return False if it belongs to another epoch."""
        topology, own = self._topology(), self.copy
        if copy.epoch != topology.epoch:
            return False
        if own is None or self.saved is None:
            self.saved = SavedCopy(topology.cluster_id, copy)
        elif copy.version > own.version:
            self.saved = replace(self.saved, copy=copy)
        return True

    def require_read(self) -> None:
        """Grant no lease until the next strong read, because this node may have missed or forgotten a change."""
        if self.saved is not None:
            self.saved = replace(self.saved, generations=None)

    def note_report(self, node_id: int, report: CopyVersion | None, sent_s: float, sent_ms: int) -> bool:
        """Record a member's heartbeat reply. Return True if this node should fetch that member's copy."""
        self._drop_grants_of_other_epoch()
        if report is None or report.epoch != self._topology().epoch:
            self._grants.pop(node_id, None)
            return False
        self.note_reply(node_id, report.version, sent_s, sent_ms, LEASE_S)
        return self.copy is None or report.version > self.copy.version

    def is_confirmed_since(self, since_s: float) -> bool:
        """Return True if the copy has every change that was acknowledged before this monotonic time."""
        return self.copy is not None and self.is_majority(self._grantors(self.copy.version, since_s))

    def may_be_confirmed(self, is_alive: Callable[[int], bool]) -> bool:
        """Return True if the next heartbeats are likely to confirm this node's copy, or one that it can fetch."""
        return self.is_majority(set(filter(is_alive, self._grantors(inf, -inf))))

    def _grantors(self, version: float, since_s: float) -> set[int]:
        self._drop_grants_of_other_epoch()
        peers = {node_id for node_id, grant in self.grants_for(version).items() if grant.sent_s > since_s}
        return peers | {self._node_id} if self.report() else peers

    def _drop_grants_of_other_epoch(self) -> None:
        if self._grants_epoch != (epoch := self._topology().epoch):
            self._grants_epoch, self._grants = epoch, {}

    def is_majority(self, node_ids: Set[int]) -> bool:
        """Return True if these members can grant a lease, or put a change into force."""
        return all(len(node_ids & {*group}) >= majority(len(group)) for group in _voter_groups(self._topology()))


def _voter_groups(topology: Topology) -> list[Collection[int]]:
    """Return the voters, and also the previous ones while some members may not know that they were replaced."""
    change = topology.change
    if change is None or change.phase is not ChangePhase.SWITCHED or change.is_forced:
        return [topology.voters]
    return [topology.voters, topology.by_node_id.keys() - change.joining]


def minority_can_stop_reads(topology: Topology) -> bool:
    """Return True if a minority of the members can include so many of the table's replicas that strong reads fail."""
    voters = len(topology.voters)
    return voters - majority(voters) > topology.n - topology.majority


def needs_announcements(topology: Topology) -> bool:
    """Return True if members may grant leases in this epoch, or in one that some of them are still in."""
    return topology.change is not None or minority_can_stop_reads(topology)
