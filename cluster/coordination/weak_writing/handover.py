"""Gives the nearest replicas copies of a deferred write, until as many have it as its `w` requires.

Reads ask only replicas, so the coordinator's own copy counts only if it is one. The coordinator keeps that copy all the
same, because its own reads must show the write, and it is the node that starts the merge.

During a membership change, only a node that is in both replica sets counts. Either set may be the one that remains.
For a local quorum, the replicas at other sites do not count.
"""

from collections.abc import Callable, Collection, Generator
from itertools import count

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.weak_writing.displaced_writes import DisplacedWrites
from kvstore.cluster.model.consistency import LocalQuorum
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

    def counts_own_copy(self, key: bytes) -> bool:
        return self._services.node_id in self._services.topology().lasting_replicas_of(key)

    def own_copy(self, key: bytes) -> tuple[int, ...]:
        """Return this node's id if its stored copy counts as that of a replica."""
        return (self._services.node_id,) if self.counts_own_copy(key) else ()

    def missing_copies(self, key: bytes, needed: int, others: Collection[int] = ()) -> int:
        """Return how many more replicas must store a deferred write, if this node and the replicas `others` have it."""
        holders = (*self.own_copy(key), *others)
        if type(needed) is LocalQuorum:
            return max(needed - self._services.topology().local_write_votes(key, needed.site)(holders), 0)
        return max(needed - len(holders), 0)

    def targets(self, key: bytes, needed: int) -> tuple[int, ...]:
        """Return the other replicas that count, and seem able to keep a deferred write of the key, nearest first."""
        services = self._services
        health, topology = services.context.peer_health, services.topology()
        if type(needed) is LocalQuorum and not needed.site.needs_second_copy:
            topology = topology.at_site(needed.site.name)
        replicas = [node_id for node_id in topology.lasting_replicas_of(key) if node_id != services.node_id]
        running = [*filter(health.is_writable, replicas), *health.unverified(replicas)]
        return tuple(sorted(running, key=services.remoteness))

    def run(
        self, key: bytes, record: Record, needed: int, is_needed: Callable[[], bool]
    ) -> Generator[Step, Replies, list[int]]:
        """Ask the nearest replicas, and then all, until enough have stored the write or that is no longer needed.

        Return the ids of those that have. The caller must enforce the timeout.
        """
        holders: list[int] = []
        for attempt in count():
            if not (missing := self.missing_copies(key, needed, holders)) or not is_needed():
                break
            if attempt > 1:
                yield Backoff(attempt - 1)
            others = tuple(node_id for node_id in self.targets(key, needed) if node_id not in holders)
            if targets := others[: None if attempt else missing]:
                replies = yield SendRequest(StoreDeferred(key, record), min(missing, len(targets)), targets, hedge=True)
                holders += [node_id for node_id, reply in replies if type(reply) is WriteStored]
        return holders

    def handle(self, request: StoreDeferred, respond: Respond, token: int) -> None:
        """Store a peer's deferred write as a displaced write, and reply once it is on disk."""
        key, record = request.key, request.record
        if (rejection := self._rejection(key, record)) is not None:
            respond(token, rejection)
            return
        self._services.context.ballots.absorb(record.ballot)
        self._displaced.store_for_peer(
            key, record, lambda: respond(token, WriteStored() if self.counts_own_copy(key) else _NO_REPLICA)
        )

    def _rejection(self, key: bytes, record: Record) -> Unhealthy | None:
        services = self._services
        if not self.counts_own_copy(key):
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
