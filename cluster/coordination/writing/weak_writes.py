"""Coordinates weak and eventual writes, and stores hints for the replicas that miss them.

A write ends in one of these ways:

* Enough replicas accept it. The write succeeds. Hints for replicas that seem to be down are on disk before the
  response is sent. Replicas that turn out to be down get theirs later (minority_writes.py).
* It needs one acknowledgement, and a replica refuses it or would do so. The write is deferred (displaced_writes.py),
  and succeeds once it is on this node's disk.
* It is an eventual write that needs one acknowledgement, and no replica accepts it. The write still succeeds:
    - If no replica is reachable, or none replies in time, it is stored as an only-copy hint. Messages that were
      already sent may still arrive, under the same ballot.
    - If all replicas reject it and it cannot be merged now, it is stored as a displaced write and re-proposed later.
* Any other write that reaches too few replicas is reported as not applied or as having an unknown outcome. If a replica
  rejected it, it is also stored as a displaced write.

A hint never counts as one of several requested copies.

If all replicas seem to be up and no competing proposal is visible, the write shares an accept round (rounds.py) with
the other writes of its event loop iteration. If that round fails, the write's own protocol run resends the same accept.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import assert_never

from kvstore.cluster.coordination.driver import HasDeadline, ProtocolDriver
from kvstore.cluster.coordination.hints import HintedHandoff
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.writing.batch import ChangeBatch, PendingWrite
from kvstore.cluster.coordination.writing.contention import WeakWriteAnnouncer
from kvstore.cluster.coordination.writing.displaced_writes import DisplacedWrites
from kvstore.cluster.coordination.writing.minority_writes import MinorityWrites
from kvstore.cluster.coordination.writing.rounds import Round, TickBatch, split_accepts, vote_counter
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import PutChange
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ReplicasUnavailable, Unknown, WriteOk, WriteOutcome
from kvstore.cluster.protocol.messages.replication import Accept, AcceptedMany, AcceptMany, PeerResult
from kvstore.cluster.protocol.writes.weak_write import (
    RestartAbove,
    WeakWrite,
    WeakWriteResult,
    WriteAcknowledged,
    WriteBlocked,
    WriteDeferred,
    is_certainly_not_accepted,
)
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.storage.ballot import NONE
from kvstore.storage.keyspace import partition_of
from kvstore.storage.record import Record

HINT_AFTER_S = 1.0
"""How long an eventual write waits for any replica before it is stored as a hint. The wait is at most half of the
write's timeout. A healthy replica replies much sooner.
"""
HINT_STORAGE_FULL = (
    "no replica of the key is available, and this node's hint storage is full (hints_bytes_max). "
    "Bring the missing nodes back, or raise --hints-bytes-max"
)


class WeakWriter:
    """Starts and tracks the weak and eventual writes that this node coordinates."""

    def __init__(
        self, services: NodeServices, hints: HintedHandoff, displaced: DisplacedWrites, clock_offset_max_s: float
    ) -> None:
        self.displaced = displaced
        self._health = services.health
        self.context = services.context
        self._replica = services.replica
        self._topology = services.topology
        self.own_id = services.node_id
        self.hints = hints
        self.minority_writes = MinorityWrites(services, hints, displaced.deferred)
        self.store_displaced = services.replica.states.store_displaced
        self._clock_offset_max_s = clock_offset_max_s
        self.in_flight: dict[int, bytes] = {}
        """The key of each running weak write, by version. Such a write may so far exist only in this node's memory."""
        self._announcer = WeakWriteAnnouncer(self.context, self._topology().partitions)
        self._tick_batch = TickBatch(self.context, self._topology, self._start)

    @property
    def may_hold_only_copy(self) -> bool:
        """True if a write may be acknowledged while it is only on this node's disk. A membership change that may remove
        this node forbids that."""
        topology = self._topology()
        return not (topology.is_changed and topology.is_transient(self.own_id))

    @property
    def _is_able(self) -> bool:
        return not self._health.flags or self._health.serves_weak_alone

    def may_defer(self, write: PendingWrite, record: Record) -> bool:
        """Return True if the write may be acknowledged once it is on this node's disk, to be merged afterwards.

        A write that asks for a majority may not, even if that is one replica, because no atomic operation may miss it.
        """
        has_capacity = self.displaced.has_merge_capacity and self.hints.has_capacity(write.key, record)
        needs_one = write.batch.needed == 1 < self._topology().majority
        return needs_one and self._is_able and has_capacity and self.may_hold_only_copy

    def submit(self, batch: ChangeBatch, indexes: Iterable[int], level: Level) -> None:
        """Write the batch's puts at `indexes`. Each put gets exactly one outcome, by its deadline."""
        if level is Level.EVENTUAL and batch.needed == 1 and self.may_hold_only_copy:
            now_s = self.context.clock.monotonic_s()
            batch.hint_at_s = min(now_s + HINT_AFTER_S, (now_s + batch.deadline_s) / 2)
        for index in indexes:
            key, change = batch.changes[index]
            self._tick_batch.add(PendingWrite(batch, index, key, change, batch.deadline_s))

    def _start(self, writes: list[PendingWrite], alive: list[int], topology: Topology) -> None:
        """Start weak writes that have the same replicas, batched into shared messages where possible."""
        by_quorum: dict[int, tuple[list[Accept], list[PendingWrite]]] = {}
        available = vote_counter(writes, topology)(alive)
        for write in writes:
            batch = write.batch
            key = write.key
            is_alone = not available and batch.needed == 1 and self._stands_in_for_replica(key, topology)
            if available < batch.needed and not batch.is_hintable and not is_alone:
                write.report(ReplicasUnavailable(batch.needed, available, topology.names(alive)))
                continue
            # The local record may have a ballot far in the future, from a clock that was wrong before the last restart.
            state = self._replica.peek(key)
            record = self.new_record(write, above=NONE if state is None else state.ballot)
            has_promise = state is not None and state.promised > state.ballot  # The write would have to yield to it.
            has_majority = available >= topology.majority
            if (is_alone or (has_promise and has_majority)) and self.may_defer(write, record):
                call_safely(_WeakWriteRun(self, write, record, topology).defer)
            elif available == topology.n and not self._ensure_announced(write, record, topology):
                continue
            elif available == topology.n and state is not None and not has_promise:
                accepts, accept_writes = by_quorum.setdefault(batch.needed, ([], []))
                accepts.append(Accept(key, record, NONE, yielding=True))
                accept_writes.append(write)
            else:
                call_safely(_WeakWriteRun(self, write, record, topology).start, bool(available), has_majority)
        for needed, (accepts, accept_writes) in by_quorum.items():
            for request, chunk in split_accepts(accepts, accept_writes):
                call_safely(_WeakRound(self, alive, topology, needed, request, chunk).begin)

    def _stands_in_for_replica(self, key: bytes, topology: Topology) -> bool:
        """Return True if a replica of the key is running, but may not vote because no majority has verified it."""
        unverified = self.context.peer_health.unverified(topology.replicas_of(key))
        return bool(unverified) and topology.majority > 1 and self._is_able

    def _ensure_announced(self, write: PendingWrite, record: Record, topology: Topology) -> bool:
        """Return True if the key's primary already expects weak writes in the key's partition.

        Otherwise return False, and send this write separately: first to the primary, then to the other replicas. If the
        primary is at another site, the write is deferred instead, so that its client need not wait for that.
        """
        key = write.key
        primary = topology.replicas_of(key)[0]
        partition = partition_of(key, topology.partitions)
        if primary == self.own_id or self._announcer.renew(partition):
            return True
        run = _WeakWriteRun(self, write, record, topology)
        accept = Accept(key, record, NONE, yielding=True)
        if primary in self.context.peer_health.distances.far and self.may_defer(write, record):
            call_safely(run.defer)
            self._announcer.announce_if_frequent(partition, primary, accept)
        else:
            self._announcer.announce(partition, primary, accept, run.on_announced)
        return False

    def new_record(self, write: PendingWrite, above: int) -> Record:
        """Return the record for a write under a new ballot higher than `above`, and register the write as in flight."""
        put = write.change
        assert type(put) is PutChange, "only puts can be written at the weak and eventual levels"
        ballot = self.context.ballots.next_ballot(above)
        self.in_flight[ballot] = write.key
        return Record(ballot, ballot, True, put.value, put.content_type, put.expires_at_ms)

    def horizon(self, ballot: int) -> int:
        """Return an upper bound on the versions that any node with a correct clock can have issued so far."""
        return self.context.ballots.horizon(ballot, self._clock_offset_max_s)

    def oldest_version(self, partition: int) -> int | None:
        """Return the lowest version among the partition's running weak writes, or None if there are none."""
        partitions = self._topology().partitions
        versions = (version for version, key in self.in_flight.items() if partition_of(key, partitions) == partition)
        return min(versions, default=None)


class _WeakRound(Round[WeakWriter]):
    """Sends several weak writes in one message. After that, none of the writes can be reported as not applied."""

    request: AcceptMany
    hedges = True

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
        self._separate_run(position, ()).start(is_any_replica_up=True)

    def on_timeout(self, position: int) -> None:
        """Finish a weak write that has too few acknowledgements and no time left for a retry."""
        self._separate_run(position, self.granted_by(position)).on_too_few_acks()

    def _separate_run(self, position: int, node_ids: tuple[int, ...]) -> _WeakWriteRun:
        """Return an object that finishes one weak write of this batch on its own. `node_ids` already have the write."""
        record = self.request.accepts[position].record
        run = _WeakWriteRun(self.owner, self.writes[position], record, self.topology)
        run.note_sent(self.topology.names(node_ids), self.unreachable)
        return run


class _WeakWriteRun(HasDeadline):
    """Completes one weak write outside a batch, and stores it on this node for later delivery if necessary.

    The object is registered with the deadline timer only while it waits for this node's own disk.
    """

    def __init__(self, writer: WeakWriter, write: PendingWrite, record: Record, topology: Topology) -> None:
        self._writer = writer
        self._write = write
        self._topology = topology
        self._batch = write.batch
        self._key = write.key
        self._is_hintable = write.batch.is_hintable
        self.deadline_s = write.deadline_s
        self._is_reported = False
        self._is_timed_out = False
        self._is_stored_locally = False
        self._set_record(record)

    def _set_record(self, record: Record) -> None:
        topology = self._topology
        node_ids = self._topology.replicas_of(self._key)
        self._record = record
        self._protocol = WeakWrite(
            self._key,
            record,
            needed=self._batch.needed,
            majority=topology.majority,
            replicas=len(node_ids),
            name_of=topology.name_of,
            horizon=self._writer.horizon,
            votes=topology.votes_of(self._key),
            node_ids=node_ids,
            may_defer=self._writer.may_defer(self._write, record),
        )

    def note_sent(self, accepted_by: tuple[str, ...], unreachable: list[int]) -> None:
        """Record that the write was already sent, which replicas accepted it, and which will never reply."""
        self._protocol.may_be_applied = True
        self._protocol.acknowledged_by.update(accepted_by)
        self._protocol.unreachable = list(unreachable)

    def on_announced(self, reply: PeerResult) -> None:
        """Send the weak write to all replicas, after the key's primary has replied to it or has failed to reply in
        time.
        """
        if not is_certainly_not_accepted(reply, self._record):
            self.note_sent((), [])
        self.start(is_any_replica_up=True)

    def start(self, is_any_replica_up: bool, has_majority: bool = True) -> None:
        """Send the write to its replicas. If none of them is up, store the write only on this node, as a hint.

        Without a majority, no primary could merge the write, so it does not yield to promises.
        """
        if not is_any_replica_up:
            self._store_only_copy()
            return
        context = self._writer.context
        node_ids = self._topology.replicas_of(self._key)
        deadline_s = self._batch.replica_deadline_s
        steps = self._protocol.run(yielding=has_majority)
        driver = ProtocolDriver(
            context, self._key, steps, node_ids, deadline_s, self._on_result, self.on_too_few_acks, self._topology
        )
        driver.on_late_reply = partial(self._writer.minority_writes.note_reply, self._record.version)
        driver.start()

    def _on_result(self, result: WeakWriteResult) -> None:
        if isinstance(result, WriteAcknowledged):
            self.on_accepted()
        elif isinstance(result, WriteDeferred):
            self.defer()
        elif isinstance(result, RestartAbove):
            self._untrack()
            self._set_record(self._writer.new_record(self._write, above=result.highest))
            self.start(is_any_replica_up=True)
        elif isinstance(result, WriteBlocked):
            self.on_too_few_acks()
        else:
            assert_never(result)

    # -- enough replicas have accepted the write ---------------------------------------------------------------------

    def on_accepted(self) -> None:
        """Store a hint for the replicas that will miss the write, and then acknowledge the write."""
        targets = self._missed_replicas()
        by_name = self._topology.by_name
        holders = [by_name[name].node_id for name in sorted(self._protocol.acknowledged_by) if name in by_name]
        self._writer.minority_writes.add(self._key, self._record, holders, needs_hint=not targets)
        if targets and self._writer.hints.add(self._key, self._record, targets, False, self._on_hint_stored):
            self._wait_for_disk(on_timeout=self._acknowledge)
        else:
            self._acknowledge()
        self._untrack()

    def _missed_replicas(self) -> tuple[int, ...]:
        """Return the replicas that need a hint. A replica that is only slow needs none, as the write was sent to it."""
        protocol = self._protocol
        by_node_id = self._topology.by_node_id
        is_writable = self._writer.context.peer_health.is_writable
        needs_disk_space = self._record.value is not None
        return tuple(
            node_id
            for node_id in self._topology.replicas_of(self._key)
            if (not is_writable(node_id, needs_disk_space) or node_id in protocol.unreachable)
            and by_node_id[node_id].name not in protocol.acknowledged_by
        )

    def _on_hint_stored(self) -> None:
        if not self._is_timed_out:
            self._writer.context.deadlines.discard(self)
            self._acknowledge(hinted=True)

    def _acknowledge(self, hinted: bool = False) -> None:
        names = tuple(sorted(self._protocol.acknowledged_by))
        self._report(WriteOk(self._protocol.version, len(names), names, hinted))

    # -- the write is acknowledged from this node's disk, and merged in the background ------------------------------

    def defer(self) -> None:
        """Store the write on this node and start its merge. Acknowledge it when the first of the two has finished."""
        self._wait_for_disk(on_timeout=self._on_ceiling_timeout)
        self._writer.context.ballots.when_durable(self._store_deferred)

    def _store_deferred(self) -> None:
        if not self._is_timed_out:
            self._on_disk_timeout = self._report_unknown
            self._writer.displaced.defer(self._key, self._record, self._on_deferred_stored, self._on_merged)

    def _on_deferred_stored(self) -> None:
        self._untrack()
        self._on_only_copy_stored(is_deferred=True)

    def _on_merged(self, outcome: WriteOk) -> None:
        self._writer.context.deadlines.discard(self)
        self._writer.minority_writes.discard(self._record.version)
        self._report(outcome)

    # -- too few replicas have accepted the write, and it cannot be retried now --------------------------------------

    def on_too_few_acks(self) -> None:
        """Handle a write that too few replicas acknowledged: store it for later delivery if allowed, or fail it."""
        writer = self._writer
        protocol = self._protocol
        if protocol.saw_future_version:
            # A record from a wrong clock may win over this write in the end, although the client never read it.
            self._is_hintable = False
        if protocol.is_displaced and writer.hints.has_capacity(self._key, self._record):
            self._is_stored_locally = True
            self._wait_for_disk(on_timeout=self._report_failure)
            writer.store_displaced(self._key, self._record, self._on_displaced_stored)
        elif self._is_hintable and not protocol.is_displaced:
            self._store_only_copy()
        else:
            self._untrack()
            self._report_failure(HINT_STORAGE_FULL if protocol.is_displaced else "")

    def _on_displaced_stored(self) -> None:
        self._untrack()
        if self._is_hintable:
            self._on_only_copy_stored()
        elif not self._is_timed_out:
            self._writer.context.deadlines.discard(self)
            self._report_failure()

    def _store_only_copy(self) -> None:
        """Store a write that reached no replica as a hint on this node. The hint is then the only copy of the write.

        An upper bound on this node's ballots goes to disk first, so that the write's ballot is not issued again after a
        crash.
        """
        self._wait_for_disk(on_timeout=self._on_ceiling_timeout)
        self._writer.context.ballots.when_durable(self._add_only_copy_hint)

    def _on_ceiling_timeout(self) -> None:
        """Fail the write, because this node's disk was too slow and the deadline passed before a hint was stored."""
        self._untrack()
        self._report_failure()

    def _add_only_copy_hint(self) -> None:
        if self._is_timed_out:
            return
        self._on_disk_timeout = self._report_unknown
        node_ids = self._topology.replicas_of(self._key)
        is_added = self._writer.hints.add(self._key, self._record, node_ids, True, self._on_only_copy_stored)
        self._untrack()
        if not is_added:
            self._writer.context.deadlines.discard(self)
            self._report_failure(HINT_STORAGE_FULL)

    def _on_only_copy_stored(self, is_deferred: bool = False) -> None:
        """Acknowledge a write that is on this node's disk only, from where it will be delivered to the replicas."""
        if not self._is_timed_out:
            self._writer.context.deadlines.discard(self)
            if not self._is_reported:
                self._writer.minority_writes.add(self._key, self._record, (), needs_hint=False, is_deferred=is_deferred)
            if self._writer.may_hold_only_copy:
                self._report(WriteOk(self._record.version, 1, self._topology.names([self._writer.own_id]), hinted=True))
            else:
                self._report_unknown()

    def _report_unknown(self) -> None:
        """Report an unknown outcome for a write that this node may still deliver but cannot acknowledge."""
        self._is_stored_locally = True
        self._report_failure()

    def _report_failure(self, reason: str = "") -> None:
        """Report an unknown outcome if the write may still be applied, and otherwise report it as not applied."""
        names = tuple(sorted(self._protocol.acknowledged_by))
        needed = self._batch.needed
        if self._protocol.may_be_applied or self._is_stored_locally:
            self._report(Unknown(needed, len(names), names, self._record.version))
        else:
            self._report(ReplicasUnavailable(needed, len(names), names, reason))

    def _report(self, outcome: WriteOutcome) -> None:
        """Report the write's outcome, unless an outcome has been reported already."""
        if not self._is_reported:
            self._is_reported = True
            self._write.report(outcome)

    # -- waiting for this node's disk --------------------------------------------------------------------------------

    def _wait_for_disk(self, on_timeout: Callable[[], None]) -> None:
        """Call `on_timeout` at the write's deadline, so that a stalled disk cannot delay the response beyond it."""
        self._on_disk_timeout = on_timeout
        self._writer.context.deadlines.add(self)

    def expire(self, now_s: float) -> None:
        """Respond to the client at the deadline, although this node has not finished saving the write to its disk."""
        self._is_timed_out = True
        self._on_disk_timeout()

    def _untrack(self) -> None:
        """Remove the write from the in-flight map, because it is now stored elsewhere or has failed for good."""
        self._writer.in_flight.pop(self._record.version, None)
