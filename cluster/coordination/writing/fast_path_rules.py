"""The rules that decide when a primary may take a shortcut for a write instead of running both phases of Paxos."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from operator import attrgetter

from kvstore.cluster.coordination.writing.batch import PendingWrite
from kvstore.cluster.coordination.writing.contention import ContentionTracker
from kvstore.cluster.coordination.writing.key_queue import KeyQueue
from kvstore.cluster.coordination.writing.unprepared import UnpreparedPuts, has_recent_requests
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import READ_BACK, Compute, Merge, ReadBack, is_plain_put, is_unconditional_put
from kvstore.cluster.protocol.messages.replication import Change
from kvstore.cluster.protocol.prepared import PreparedBallots
from kvstore.cluster.protocol.writes import retries
from kvstore.storage.ballot import NONE, unix_ms_of
from kvstore.storage.keyspace import partition_of
from kvstore.storage.record import ReplicaState

BULK_WRITES_MIN = 16
"""Writes count as a bulk job if at least this many start together, and each is from a batch of at least this many."""
_key_of = attrgetter("key")


class FastPathRules:
    """Decides whether a write may skip the Paxos prepare phase, use an earlier promise, or join a batched prepare."""

    def __init__(
        self,
        prepared: PreparedBallots,
        contention: ContentionTracker,
        unprepared: UnpreparedPuts,
        *,
        watermark_of: Callable[[bytes], int],
        known_state: Callable[[bytes], ReplicaState | None],
    ) -> None:
        """Create the rules of one node.

        Args:
            prepared: The ballots that this node has prepared in advance.
            contention: Tells whether other nodes may be writing a key.
            unprepared: The additional rules for retry-safe puts.
            watermark_of: Returns the highest GC watermark that any replica of a key may have.
            known_state: Returns a key's state in this node's replica, or None if that would need a disk read.
        """
        self._prepared = prepared
        self._contention = contention
        self.unprepared = unprepared
        self.watermark_of = watermark_of
        self._known_state = known_state

    def may_use_ballot(self, key: bytes, ballot: int, topology: Topology, change: object) -> bool:
        """Return True if the write may be proposed under this ballot without a full Paxos run."""
        if (request := retries.request_id_of(change)) is None:
            return True
        is_above_watermark = request.created_ms > unix_ms_of(self.watermark_of(key))
        return is_above_watermark and ballot > self.unprepared.lower_bound(key, change, topology)

    def may_skip_prepare(self, key: bytes, change: object, ballot: int, topology: Topology) -> bool:
        """Return True if the write may skip the Paxos prepare phase and use a ballot that no replica has promised."""
        if not is_unconditional_put(change):
            return False
        own = self._prepared.own_state(key)
        if not self._contention.is_uncontended(partition_of(key, topology.partitions), own):
            return False
        if (request := change.request_id) is None:  # type: ignore[attr-defined]
            return not has_recent_requests(own, unix_ms_of(ballot))
        is_owner = self.may_use_ballot(key, NONE + 1, topology, change)
        return is_owner and self.unprepared.may_skip_prepare(request, ballot, own)

    def split_bulk_puts(
        self, writes: list[PendingWrite], queues: Mapping[bytes, KeyQueue | None]
    ) -> tuple[list[PendingWrite], list[PendingWrite]]:
        """Split writes into the puts and deletes of a bulk job that may skip the Paxos prepare phase, and all others.

        A key that remembers request ids or fencing tokens is left to the others, which can carry them over in full. So
        is a key for which further writes wait in `queues`, because those writes can then share one proposal.
        """
        if len(writes) < BULK_WRITES_MIN or not self._contention.is_quiet():
            return [], writes
        bulk: list[PendingWrite] = []
        others: list[PendingWrite] = []
        was_last_proposer = self._contention.was_last_proposer
        for write, own in zip(writes, map(self._prepared.own_state, map(_key_of, writes)), strict=True):
            record = None if own is None else own.record
            is_bulk = (
                len(write.batch.changes) >= BULK_WRITES_MIN
                and is_plain_put(write.change)
                and queues[write.key] is None
                and (own is None or was_last_proposer(own))
                and (record is None or (record.requests is None and record.fences is None))
            )
            (bulk if is_bulk else others).append(write)
        return bulk, others

    def may_share_prepare(self, key: bytes, change: Change | Compute) -> bool:
        """Return True if a write that depends on the stored value can share its Paxos prepare message with other keys.

        The shared prepare must be likely to succeed, and its ballot must be high enough for the write.
        """
        if (state := self._known_state(key)) is None or type(change) is Merge or is_unconditional_put(change):
            return False
        if type(change) is ReadBack:  # A reader usually asks for a read-back because the key's replicas differ.
            return change == READ_BACK and state.record is None
        return state.record is None or state.record.fences is None
