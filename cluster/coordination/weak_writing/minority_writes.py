"""Follows the weak writes that this node has acknowledged, until a majority of their replicas has them.

The primary of a key may not know of such a *minority write*, and must not give a later write an older version
(protocol/prepared.py). Every reply to a heartbeat therefore says how long the oldest one has waited. A write that is
still here after FOLLOW_S is stored as a hint, unless it already is one or is a deferred write.
"""

from collections import OrderedDict
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.weak_writing.hints import HintedHandoff
from kvstore.cluster.protocol.messages.replication import PeerResult
from kvstore.cluster.protocol.writes.weak_write import is_acknowledged
from kvstore.storage.record import Record

FOLLOW_S = 1.5
"""How long a write is followed. Every primary has discarded its older prepared ballots by then."""


@dataclass(slots=True)
class _Write:
    key: bytes
    record: Record
    holders: list[int]
    """The replicas that have the write."""
    needs_hint: bool
    is_deferred: bool
    since_s: float


class MinorityWrites:
    def __init__(self, services: NodeServices, hints: HintedHandoff, deferred: Mapping[bytes, Record]) -> None:
        """`deferred` has the newest deferred write of each key that has one."""
        self._topology = services.topology
        self._now_s = services.context.clock.monotonic_s
        self._hints = hints
        self._deferred = deferred
        self._started_s = self._now_s()
        self._writes: OrderedDict[int, _Write] = OrderedDict()
        self.longest_patch_wait_s: Callable[[], float] = lambda: 0.0
        """A patch in the outbox is a minority write too, because it is ordered by its version."""

    def __contains__(self, version: int) -> bool:
        return version in self._writes

    def add(
        self, key: bytes, record: Record, holders: Collection[int], *, needs_hint: bool, is_deferred: bool = False
    ) -> None:
        """Follow a write that is about to be acknowledged, and that the replicas `holders` have."""
        if not self._is_majority(key, holders):
            self._writes[record.version] = _Write(key, record, [*holders], needs_hint, is_deferred, self._now_s())

    def _is_majority(self, key: bytes, node_ids: Collection[int]) -> bool:
        topology = self._topology()
        return len(node_ids) >= topology.majority and topology.votes_of(key)(node_ids) >= topology.majority

    def note_reply(self, version: int, node_id: int, reply: PeerResult) -> None:
        """Count a replica's reply to the accept of a write."""
        if (write := self._writes.get(version)) is not None and is_acknowledged(reply, write.record):
            self.note_holder(version, node_id)

    def note_holder(self, version: int, node_id: int) -> None:
        if (write := self._writes.get(version)) is not None and node_id not in write.holders:
            write.holders.append(node_id)
            if self._is_majority(write.key, write.holders):
                del self._writes[version]

    def discard(self, version: int) -> None:
        self._writes.pop(version, None)

    def longest_wait_ms(self) -> int:
        """Return how long the oldest write has waited. A node that has just started may have forgotten some."""
        now_s = self._now_s()
        if now_s - self._started_s < FOLLOW_S:
            return int(FOLLOW_S * 1000)
        oldest = self._oldest()
        return int(1000 * max(self.longest_patch_wait_s(), 0 if oldest is None else now_s - oldest.since_s))

    def _oldest(self) -> _Write | None:
        while (write := next(iter(self._writes.values()), None)) is not None:
            newest = self._deferred.get(write.key)
            if not write.is_deferred or (newest is not None and newest.version == write.record.version):
                break
            self._writes.popitem(last=False)  # The write has been merged or superseded.
        return write

    def store_overdue(self) -> None:
        """Stop following the writes that have waited for FOLLOW_S. This must run several times a second."""
        overdue_s = self._now_s() - FOLLOW_S
        while (write := self._oldest()) is not None and write.since_s <= overdue_s:
            self._writes.popitem(last=False)
            targets = tuple(node for node in self._topology().replicas_of(write.key) if node not in write.holders)
            if write.needs_hint and targets:
                self._hints.add(write.key, write.record, targets, False, lambda: None)
