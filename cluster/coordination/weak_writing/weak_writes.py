"""Starts the weak and eventual writes that this node coordinates.

If all replicas seem to be up and no competing proposal is visible, the write shares an accept round (weak_round.py)
with the other writes of its event loop iteration. Otherwise, or if that round fails, the write continues in a run of
its own (weak_write_run.py).
"""

from collections.abc import Iterable
from functools import partial
from operator import attrgetter

from kvstore.cluster.coordination.rounds import Accepts, TickBatch, split_accepts
from kvstore.cluster.coordination.weak_writing.announcements import WeakWriteAnnouncer
from kvstore.cluster.coordination.weak_writing.weak_round import WeakRound
from kvstore.cluster.coordination.weak_writing.weak_write_run import WeakWriteContext, WeakWriteRun, write_votes
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.consistency import Level, LocalQuorum
from kvstore.cluster.model.requests import ReplicasUnavailable
from kvstore.cluster.protocol.acceptor import Acceptor, is_contended
from kvstore.cluster.protocol.messages.replication import Accept
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.cluster.write_path.batch import ChangeBatch, PendingWrite
from kvstore.storage.ballot import NONE
from kvstore.storage.keyspace import partition_of
from kvstore.storage.record import EMPTY_STATE, Record

HINT_AFTER_S = 1.0
"""How long an eventual write waits for any replica before it is stored as a hint. The wait is at most half of the
write's timeout. A healthy replica replies much sooner.
"""
_key_of = attrgetter("key")


class WeakWriter:
    """Chooses how each new write starts."""

    def __init__(self, shared: WeakWriteContext) -> None:
        self.shared = shared
        self.context = shared.context
        self._replica = shared.services.replica
        self._topology = shared.services.topology
        self._own_id = shared.services.node_id
        self._announcer = WeakWriteAnnouncer(self.context, self._topology().partitions)
        new_batch = partial(TickBatch, self.context, self._topology, may_wait=self._may_wait_for_disk)
        self._tick_batch = new_batch(start=self._start)
        self._local_tick_batch = new_batch(start=self._start_local)

    def submit(self, batch: ChangeBatch, indexes: Iterable[int], level: Level) -> None:
        """Write the batch's puts at `indexes`. Each put gets exactly one outcome, by its deadline."""
        tick_batch = self._local_tick_batch if type(batch.needed) is LocalQuorum else self._tick_batch
        if level is Level.EVENTUAL and batch.needed == 1 and self.shared.may_hold_only_copy:
            now_s = self.context.clock.monotonic_s()
            batch.hint_at_s = min(now_s + HINT_AFTER_S, (now_s + batch.deadline_s) / 2)
        for index in indexes:
            key, change = batch.changes[index]
            tick_batch.add(PendingWrite(batch, index, key, change, batch.deadline_s))

    def _may_wait_for_disk(self, write: PendingWrite) -> bool:
        if (reason := self.shared.services.reason_not_to_wait_for_disk(write.deadline_s)) is not None:
            write.report(ReplicasUnavailable(write.batch.needed, 0, (), reason))
        return reason is None

    def _start_local(self, writes: list[PendingWrite], alive: list[int], topology: Topology) -> None:
        """Start writes with a local quorum, whose size follows this topology, if their site has enough replicas."""
        site = self.shared.services.site(topology)
        needed = site.quorum(is_write=True) if topology.sites else topology.majority
        available = write_votes(topology, writes[0].key, needed)(alive)
        for write in writes:
            write.batch.needed = needed
            if available < needed:
                here = topology.at_site(site.name).by_node_id
                write.report(ReplicasUnavailable(needed, available, topology.names(here.keys() & alive)))
        if available >= needed:
            self._start(writes, alive, topology)

    def _start(self, writes: list[PendingWrite], alive: list[int], topology: Topology) -> None:
        """Start weak writes that have the same replicas, batched into shared messages where possible."""
        by_quorum: dict[int, Accepts] = {}
        available = topology.votes_of(writes[0].key)(alive)
        keys = list(map(_key_of, writes))
        peek = self._replica.peek_or_load if self._own_id in alive else self._replica.states.cache.get_all
        has_majority = available >= topology.majority
        for write, key, entry in zip(writes, keys, peek(keys), strict=True):
            batch = write.batch
            is_alone = not available and batch.needed == 1 and self._stands_in_for_replica(key, topology)
            if available < batch.needed and not (batch.is_hintable or is_alone or type(batch.needed) is LocalQuorum):
                write.report(ReplicasUnavailable(batch.needed, available, topology.names(alive)))
                continue
            state = EMPTY_STATE if entry is None else entry.state
            # The local record may have a ballot far in the future, from a clock that was wrong before the last restart.
            accepted = state.ballot
            record = self.shared.new_record(write, above=accepted)
            must_yield = state.promised > accepted and has_majority and is_contended(state, record.ballot)
            if (is_alone or must_yield) and self.shared.may_defer(write, record):
                call_safely(WeakWriteRun(self.shared, write, record, topology).defer)
            elif must_yield:
                run = WeakWriteRun(self.shared, write, record, topology)
                run.note_replies([(self._own_id, Acceptor().refusal(state))], was_sent=False)
                call_safely(run.send)
            elif available == topology.n:
                if self._ensure_announced(write, record, topology):
                    by_quorum.setdefault(batch.needed, {})[write] = Accept(key, record, NONE, yielding=True)
            elif available:
                call_safely(WeakWriteRun(self.shared, write, record, topology).send, has_majority)
            else:
                call_safely(WeakWriteRun(self.shared, write, record, topology).hint)
        for needed, accepts in by_quorum.items():
            for request, chunk in split_accepts(accepts):
                call_safely(WeakRound(self.shared, alive, topology, needed, request, chunk).begin)

    def _stands_in_for_replica(self, key: bytes, topology: Topology) -> bool:
        """Return True if a replica of the key is running, but may not vote because no majority has verified it."""
        unverified = self.context.peer_health.unverified(topology.replicas_of(key))
        return bool(unverified) and topology.majority > 1 and self.shared.is_able

    def _ensure_announced(self, write: PendingWrite, record: Record, topology: Topology) -> bool:
        """Return True if the key's primary already expects weak writes in the key's partition.

        Otherwise return False, and send this write separately: first to the primary, then to the other replicas. If the
        primary is at another site, the write is deferred instead, so that its client need not wait for that.

        While a member is sick, every primary expects other writers.
        """
        key = write.key
        primary = self.context.peer_health.by_preference(topology.replicas_of(key))[0]
        partition = partition_of(key, topology.partitions)
        if primary == self._own_id or self.context.peer_health.sick or self._announcer.renew(partition):
            return True
        run = WeakWriteRun(self.shared, write, record, topology)
        accept = Accept(key, record, NONE, yielding=True)
        if primary in self.context.peer_health.distances.far and self.shared.may_defer(write, record):
            call_safely(run.defer)
            self._announcer.announce_if_frequent(partition, primary, accept)
        else:
            self._announcer.announce(partition, primary, accept, run.on_announced)
        return False
