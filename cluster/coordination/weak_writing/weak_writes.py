"""Starts the weak and eventual writes that this node coordinates.

If all replicas seem to be up and no competing proposal is visible, the write shares an accept round (rounds.py) with
the other writes of its event loop iteration. Otherwise, or if that round fails, the write gets a run of its own
(weak_write_run.py), which sends the same accept.
"""

from collections.abc import Iterable
from functools import partial
from operator import attrgetter

from kvstore.cluster.coordination.rounds import Accepts, Round, TickBatch, split_accepts
from kvstore.cluster.coordination.weak_writing.announcements import WeakWriteAnnouncer
from kvstore.cluster.coordination.weak_writing.weak_write_run import WeakWriteContext, WeakWriteRun
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ReplicasUnavailable, WriteOk
from kvstore.cluster.protocol.messages.replication import Accept, AcceptedMany, AcceptMany, PeerResult
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.cluster.write_path.batch import ChangeBatch, PendingWrite
from kvstore.storage.ballot import NONE
from kvstore.storage.keyspace import partition_of
from kvstore.storage.record import Record

HINT_AFTER_S = 1.0
"""How long an eventual write waits for any replica before it is stored as a hint. The wait is at most half of the
write's timeout. A healthy replica replies much sooner.
"""


class WeakWriter:
    """Chooses how each new write starts."""

    def __init__(self, shared: WeakWriteContext) -> None:
        self.shared = shared
        self.context = shared.context
        self._replica = shared.services.replica
        self._topology = shared.services.topology
        self._own_id = shared.services.node_id
        self._announcer = WeakWriteAnnouncer(self.context, self._topology().partitions)
        self._tick_batch = TickBatch(self.context, self._topology, start=self._start, may_wait=self._may_wait_for_disk)

    def submit(self, batch: ChangeBatch, indexes: Iterable[int], level: Level) -> None:
        """Write the batch's puts at `indexes`. Each put gets exactly one outcome, by its deadline."""
        if level is Level.EVENTUAL and batch.needed == 1 and self.shared.may_hold_only_copy:
            now_s = self.context.clock.monotonic_s()
            batch.hint_at_s = min(now_s + HINT_AFTER_S, (now_s + batch.deadline_s) / 2)
        for index in indexes:
            key, change = batch.changes[index]
            self._tick_batch.add(PendingWrite(batch, index, key, change, batch.deadline_s))

    def _may_wait_for_disk(self, write: PendingWrite) -> bool:
        if (reason := self.shared.services.reason_not_to_wait_for_disk(write.deadline_s)) is not None:
            write.report(ReplicasUnavailable(write.batch.needed, 0, (), reason))
        return reason is None

    def _start(self, writes: list[PendingWrite], alive: list[int], topology: Topology) -> None:
        """Start weak writes that have the same replicas, batched into shared messages where possible."""
        by_quorum: dict[int, Accepts] = {}
        available = topology.votes_of(writes[0].key)(alive)
        for write in writes:
            batch = write.batch
            key = write.key
            is_alone = not available and batch.needed == 1 and self._stands_in_for_replica(key, topology)
            if available < batch.needed and not batch.is_hintable and not is_alone:
                write.report(ReplicasUnavailable(batch.needed, available, topology.names(alive)))
                continue
            # The local record may have a ballot far in the future, from a clock that was wrong before the last restart.
            state = self._replica.peek(key)
            record = self.shared.new_record(write, above=NONE if state is None else state.ballot)
            has_promise = state is not None and state.promised > state.ballot  # The write would have to yield to it.
            has_majority = available >= topology.majority
            if (is_alone or (has_promise and has_majority)) and self.shared.may_defer(write, record):
                call_safely(WeakWriteRun(self.shared, write, record, topology).defer)
            elif available == topology.n and not self._ensure_announced(write, record, topology):
                continue
            elif available == topology.n and state is not None and not has_promise:
                by_quorum.setdefault(batch.needed, {})[write] = Accept(key, record, NONE, yielding=True)
            elif available:
                call_safely(WeakWriteRun(self.shared, write, record, topology).send, has_majority)
            else:
                call_safely(WeakWriteRun(self.shared, write, record, topology).hint)
        for needed, accepts in by_quorum.items():
            for request, chunk in split_accepts(accepts):
                call_safely(_WeakRound(self.shared, alive, topology, needed, request, chunk).begin)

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


class _WeakRound(Round[WeakWriteContext]):
    """Sends several weak writes in one message. After that, none of the writes can be reported as not applied."""

    request: AcceptMany
    hedges = True
    deadline_of = attrgetter("batch.replica_deadline_s")

    def begin(self) -> None:
        self._acknowledged: dict[int, Accept] = {}
        """The acknowledged writes that a majority may not have yet, by position."""
        super().begin()

    def _on_reply(self, node_id: int, reply: PeerResult) -> None:
        if self._acknowledged and type(reply) is AcceptedMany:
            self._count_late_copies(node_id, set(reply.skipped))
        super()._on_reply(node_id, reply)

    def _count_late_copies(self, node_id: int, skipped: set[int]) -> None:
        """A skipped write is sent again, because only a reply of its own says whether the replica has a newer one."""
        minority_writes = self.owner.minority_writes
        for position, accept in self._acknowledged.items():
            version = accept.record.version
            if position not in skipped:
                minority_writes.note_holder(version, node_id)
            elif version in minority_writes:
                request = self.context.for_epoch(self.epoch, accept)
                self.context.transport.send(node_id, request, partial(minority_writes.note_reply, version))
        self._acknowledged = {
            position: accept
            for position, accept in self._acknowledged.items()
            if accept.record.version in minority_writes
        }

    def on_granted(self, positions: list[int], node_ids: tuple[int, ...]) -> None:
        """Acknowledge the writes that enough replicas have on disk, after storing hints for unreachable replicas.

        A replica that is only slow needs no hint, because the writes were sent to it.
        """
        needs_hints = self.unreachable or not all(map(self.context.peer_health.is_writable, self.targets))
        names = self.topology.names(node_ids)
        written: dict[ChangeBatch, list[tuple[int, WriteOk]]] = {}
        for position in positions:
            accept = self._acknowledged[position] = self.request.accepts[position]
            if needs_hints:
                self._separate_run(position, node_ids).on_accepted()
                continue
            version = accept.record.version
            self.owner.minority_writes.add(accept.key, accept.record, node_ids, needs_hint=True)
            write = self.writes[position]
            del self.owner.in_flight[version]
            written.setdefault(write.batch, []).append((write.index, WriteOk(version, len(node_ids), names)))
        for batch, outcomes in written.items():
            call_safely(batch.on_outcomes, outcomes)

    def fall_back(self, position: int) -> None:
        """Retry a weak write on its own, because it did not reach its quorum as part of the batch."""
        self._separate_run(position, ()).send()

    def on_timeout(self, position: int) -> None:
        """Finish a weak write that has too few acknowledgements and no time left for a retry."""
        self._separate_run(position, self.granted_by(position)).on_too_few_acks()

    def _separate_run(self, position: int, node_ids: tuple[int, ...]) -> WeakWriteRun:
        """Return an object that finishes one weak write of this batch on its own. `node_ids` already have the write."""
        record = self.request.accepts[position].record
        run = WeakWriteRun(self.owner, self.writes[position], record, self.topology)
        run.note_sent(self.topology.names(node_ids), self.unreachable)
        return run
