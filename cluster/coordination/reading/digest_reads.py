"""The fast path of reads of two replicas, which checks many keys against another replica in one message.

A strong read can return once a majority holds the same ballot (protocol/reader.py). Suppose that two replicas are a
majority, this node is one of them, and its record is on disk. Then the read needs only the ballot of one other replica.
All reads of one event loop iteration that ask the same replica share one request and one reply. If the ballots differ,
or the replica is slow, the read falls back to its own protocol run.

A weak read with R = 2 takes the same path. A record is its result if both replicas hold it, and neither has a displaced
or deferred write that the record lacks.

It is safe that this node reads its own replica first, because both replicas are read after the client's read began and
before it ended.
"""

from typing import Protocol

from kvstore.cluster.coordination.driver import SLOW_REPLICA_S, HasDeadline, ProtocolContext
from kvstore.cluster.protocol.messages.replication import DigestRead, DigestReply, PeerResult
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record

KEYS_MAX = 1_000
"""The most keys that one message compares with another replica. With the longest keys, the message is about 1 MB."""


class PendingRead(Protocol):
    """A read that waits for another replica to confirm this node's record of a key."""

    deadline_s: float

    def agreed(self, record: Record | None, other: int) -> None:
        """Complete the read, because the replica `other` holds the same record as this node."""

    def start(self) -> None:
        """Continue the read without the fast path, because the other replica differs or did not reply."""


class DigestReads:
    """Batches the reads of one event loop iteration, so each replica confirms its records in one message."""

    def __init__(self, context: ProtocolContext) -> None:
        self._context = context
        self.pending: dict[int, _DigestReadCall] = {}
        """The requests that are still collecting keys, by node id."""

    def add(
        self,
        node_id: int,
        key: bytes,
        record: Record | None,
        read: PendingRead,
        epoch: int,
        wants_deferred: bool = False,
    ) -> None:
        """Ask a replica, at the end of this event loop iteration, whether it holds the same record for a key."""
        if not self.pending:
            self._context.ticks.add_batch(self._flush)
        digest_read = self.pending.get(node_id)
        if digest_read is None:
            digest_read = self.pending[node_id] = _DigestReadCall(self._context, epoch)
        if wants_deferred:
            digest_read.wants_deferred = True
        digest_read.keys.append(key)
        digest_read.reads.append((read, record))
        if len(digest_read.keys) >= KEYS_MAX:
            del self.pending[node_id]
            call_safely(digest_read.send, node_id)

    def _flush(self) -> None:
        pending = self.pending
        self.pending = {}
        for node_id, digest_read in pending.items():
            call_safely(digest_read.send, node_id)


class _DigestReadCall(HasDeadline):
    """One request that asks a replica which record it holds for several keys, and the reads that wait for the reply."""

    def __init__(self, context: ProtocolContext, epoch: int) -> None:
        """Create an empty request. `epoch` must be the oldest topology epoch among the reads that will share it."""
        self._context = context
        self.epoch = epoch
        self.wants_deferred = False
        self.keys: list[bytes] = []
        self.reads: list[tuple[PendingRead, Record | None]] = []

    def send(self, node_id: int) -> None:
        """Ask the replica for the ballot of each key's record, to compare with this node's records."""
        context = self._context
        first_deadline_s = min([read.deadline_s for read, _ in self.reads])
        wait_s = SLOW_REPLICA_S + context.peer_health.distances.round_trip_s(node_id)
        self.slow_after_s = min(context.clock.monotonic_s() + wait_s, first_deadline_s)
        context.deadlines.add(self)
        request = DigestRead(self.keys, wants_deferred=self.wants_deferred)
        context.transport.send(node_id, context.for_epoch(self.epoch, request), self._on_reply)

    def _on_reply(self, node_id: int, reply: PeerResult) -> None:
        if not self.reads:
            return
        if type(reply) is not DigestReply or len(reply.ballots) != len(self.reads):
            self.on_slow_replicas()
            return
        for (read, record), ballot in zip(self._finish(), reply.ballots, strict=True):
            if ballot == (NONE if record is None else record.ballot):
                call_safely(read.agreed, record, node_id)
            else:
                call_safely(read.start)

    def _finish(self) -> list[tuple[PendingRead, Record | None]]:
        """Return the waiting reads and drop the references to them, as a slow replica may keep this object alive."""
        self._context.deadlines.discard(self)
        reads = self.reads
        self.reads = []
        self.keys = []
        return reads

    def on_slow_replicas(self) -> None:
        """Give up on this replica, and run each read of the batch separately, so that it can use another one."""
        for read, _ in self._finish():
            call_safely(read.start)
