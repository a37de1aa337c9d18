"""Gives a replica a copy of a deferred write whose coordinator is no replica of the key.

Reads ask only replicas, so the coordinator's own copy cannot be the one that `w=1` requires. The coordinator keeps that
copy all the same, because its own reads must show the write, and it is the node that starts the merge.

During a membership change, only a node that is in both replica sets counts. Either set may be the one that remains.
"""

from collections.abc import Callable, Generator
from itertools import count

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.weak_writing.displaced_writes import DisplacedWrites
from kvstore.cluster.protocol.messages.replication import Respond, StoreDeferred, Unhealthy, WriteStored
from kvstore.cluster.protocol.steps import Backoff, Replies, SendRequest, Step
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record

_NO_REPLICA = Unhealthy("this node holds no lasting replica of the key")


class Handover:
    """Both ends of a handover: the coordinator's requests, and the replica's handler."""

    def __init__(
        self, services: NodeServices, displaced: DisplacedWrites, can_store: Callable[[bytes, Record], bool]
    ) -> None:
        """`can_store` returns True if this node is able to store one more deferred write."""
        self._services = services
        self._displaced = displaced
        self._can_store = can_store

    def is_own_copy_enough(self, key: bytes) -> bool:
        return self._services.node_id in self._services.topology().lasting_replicas_of(key)

    def targets(self, key: bytes) -> tuple[int, ...]:
        """Return the replicas that seem able to keep a deferred write of the key, nearest first."""
        health = self._services.context.peer_health
        replicas = self._services.topology().lasting_replicas_of(key)
        running = [*filter(health.is_writable, replicas), *health.unverified(replicas)]
        return tuple(sorted(running, key=self._services.remoteness))

    def run(self, key: bytes, record: Record, is_needed: Callable[[], bool]) -> Generator[Step, Replies, int | None]:
        """Ask the nearest replica, and then all, until one has stored the write or that is no longer needed.

        Return the id of that replica, or None. The caller must enforce the timeout.
        """
        for attempt in count():
            if not is_needed():
                break
            if targets := self.targets(key)[: None if attempt else 1]:
                replies = yield SendRequest(StoreDeferred(key, record), 1, targets, hedge=True)
                if holders := [node_id for node_id, reply in replies if type(reply) is WriteStored]:
                    return holders[0]
            if attempt:
                yield Backoff(attempt)
        return None

    def handle(self, request: StoreDeferred, respond: Respond, token: int) -> None:
        """Store a peer's deferred write as a displaced write, and reply once it is on disk."""
        key, record = request.key, request.record
        if (rejection := self._rejection(key, record)) is not None:
            respond(token, rejection)
            return
        self._services.context.ballots.absorb(record.ballot)
        self._displaced.store(
            key, record, lambda: respond(token, WriteStored() if self.is_own_copy_enough(key) else _NO_REPLICA)
        )

    def _rejection(self, key: bytes, record: Record) -> Unhealthy | None:
        services = self._services
        if not self.is_own_copy_enough(key):
            return _NO_REPLICA
        partition = services.trees.partition_of(key)
        purged = max(
            services.watermarks.gc_watermarks.get(partition, NONE),
            services.replica.barriers.committed_ballot(partition),
        )
        if not purged < record.version < services.context.ballots.credible_max:
            return Unhealthy("the write is older than the purged tombstones, or more than a year ahead")
        if not (self._can_store(key, record) and services.replica.space.charge(len(record.value or b""))):
            return Unhealthy("this node is unhealthy, or has no space for the write")
        return None
