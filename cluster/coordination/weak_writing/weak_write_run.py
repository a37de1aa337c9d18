"""Completes one weak or eventual write, and stores it on this node for later delivery if necessary.

A write ends in one of these ways:

* Enough replicas accept it. The write succeeds. Hints for replicas that seem to be down are on disk before the
  response is sent. Replicas that turn out to be down get theirs later (minority_writes.py).
* It needs fewer replicas than a majority, and a replica refuses it or would do so. The write is deferred
  (displaced_writes.py), and succeeds once it is on the disks of this node and of enough replicas (handover.py).
* It is an eventual write that needs one acknowledgement, and no replica accepts it. The write still succeeds:
    - If no replica is reachable, or none replies in time, it is stored as an only-copy hint. Messages that were
      already sent may still arrive, under the same ballot.
    - If all replicas reject it and it cannot be merged now, it is stored as a displaced write and re-proposed later.
    - If it is deferred and no replica stores it in time, this node's copy is enough.
* Any other write that reaches too few replicas is reported as not applied or as having an unknown outcome. If a replica
  rejected it, it is also stored as a displaced write.

A write with a local quorum is sent to all sites too, but counts only the replicas at this one. It fails if this node
has no capacity to defer it, because its merge would wait for another site.

A hint never counts as one of several requested copies.
"""

from collections.abc import Collection, Sequence
from enum import Enum, auto
from functools import partial
from typing import assert_never

from kvstore.cluster.coordination.driver import HasDeadline, ProtocolDriver
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.weak_writing.displaced_writes import DisplacedWrites
from kvstore.cluster.coordination.weak_writing.handover import Handover
from kvstore.cluster.coordination.weak_writing.hints import HintedHandoff
from kvstore.cluster.coordination.weak_writing.minority_writes import MinorityWrites
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import PutChange
from kvstore.cluster.model.consistency import LocalQuorum
from kvstore.cluster.model.requests import ReplicasUnavailable, Unknown, WriteOk, WriteOutcome
from kvstore.cluster.protocol.messages.replication import PeerResult
from kvstore.cluster.protocol.quorum import VoteCounter
from kvstore.cluster.protocol.steps import Replies
from kvstore.cluster.protocol.writes.weak_write import (
    RestartAbove,
    WeakWrite,
    WeakWriteResult,
    WriteAcknowledged,
    WriteBlocked,
    WriteDeferred,
    is_certainly_not_accepted,
)
from kvstore.cluster.write_path.batch import PendingWrite
from kvstore.storage.keyspace import partition_of
from kvstore.storage.record import Record

HINT_STORAGE_FULL = (
    "no replica of the key is available, and this node's hint storage is full (hints_bytes_max). "
    "Bring the missing nodes back, or raise --hints-bytes-max"
)
NO_CAPACITY_TO_DEFER = "too many of its weak writes are still waiting for the other sites"


def write_votes(topology: Topology, key: bytes, needed: int) -> VoteCounter:
    """Return the function that counts the votes of the key's replicas for a write that needs this quorum."""
    return topology.local_write_votes(key, needed.site) if type(needed) is LocalQuorum else topology.votes_of(key)


class WeakWriteContext:
    """What the weak and eventual writes of a node share: the places that store them, and the rules for using those."""

    def __init__(self, services: NodeServices, hints: HintedHandoff, displaced: DisplacedWrites) -> None:
        self.services = services
        self.context = services.context
        self.hints = hints
        self.displaced = displaced
        self.minority_writes = MinorityWrites(services, hints, displaced.deferred)
        self.handover = Handover(services, displaced, self._can_store)
        self._health = services.health
        self._topology = services.topology
        self.in_flight: dict[int, bytes] = {}
        """The key of each running weak write, by version. Such a write may so far exist only in this node's memory."""

    @property
    def may_hold_only_copy(self) -> bool:
        """True if a write may be acknowledged while it is only on this node's disk.

        A membership change that may remove this node forbids that. So does a new data directory, whose cluster may
        never be founded. With a write in it, the node could not accept a corrected member list or join another cluster.
        """
        topology = self._topology()
        may_be_removed = topology.is_changed and topology.is_transient(self.services.node_id)
        return not (may_be_removed or self._health.awaits_first_check)

    @property
    def is_able(self) -> bool:
        return not self._health.flags or self._health.serves_weak_alone

    def may_defer(self, write: PendingWrite, record: Record) -> bool:
        """Return True if the write may be acknowledged once enough replicas have stored it, to be merged afterwards.

        A write that asks for a majority may not, even if that is one replica, because no atomic operation may miss it.
        A strong read of the previous release finds a deferred write only if it asks all replicas.
        """
        key, needed = write.key, write.batch.needed
        is_minority = needed < self._topology().majority and (needed == 1 or self.services.gate.is_open)
        if not (is_minority and self._can_store(key, record) and self.may_hold_only_copy):
            return False
        missing = partial(self.handover.missing_copies, key, needed)
        return not missing() or not missing(self.handover.targets(key, needed))

    def may_merge(self, write: PendingWrite, record: Record) -> bool:
        """Return False for a local write that would wait for its merge only because this node is behind with others."""
        needed = write.batch.needed
        is_local = type(needed) is LocalQuorum and needed < self._topology().majority
        return not is_local or self._has_capacity(write.key, record)

    def _can_store(self, key: bytes, record: Record) -> bool:
        return self.is_able and self._has_capacity(key, record)

    def _has_capacity(self, key: bytes, record: Record) -> bool:
        return self.displaced.has_merge_capacity and self.hints.has_capacity(key, record)

    def new_record(self, write: PendingWrite, above: int) -> Record:
        """Return the record for a write under a new ballot higher than `above`, and register the write as in flight."""
        put = write.change
        assert type(put) is PutChange, "only puts can be written at the weak and eventual levels"
        ballot = self.context.ballots.next_ballot(above)
        self.in_flight[ballot] = write.key
        return Record(ballot, ballot, True, put.value, put.content_type, put.expires_at_ms)

    def horizon(self, ballot: int) -> int:
        """Return an upper bound on the versions that any node with a correct clock can have issued so far."""
        return self.context.ballots.horizon(ballot, self.services.clock_offset_max_s)

    def oldest_version(self, partition: int) -> int | None:
        """Return the lowest version among the partition's running weak writes, or None if there are none."""
        partitions = self._topology().partitions
        versions = (version for version, key in self.in_flight.items() if partition_of(key, partitions) == partition)
        return min(versions, default=None)


class Phase(Enum):
    """What a write is waiting for, which decides its outcome if the deadline passes."""

    SENDING = auto()
    """It waits for the replicas. The protocol driver or the round watches the deadline."""
    HINTING = auto()
    """Enough replicas have it, and it waits until the hint for the others is on disk. It succeeds in any case."""
    RESERVING = auto()
    """It waits until an upper bound on its ballot is on disk, so that no restart issues that ballot again."""
    STORING = auto()
    """It is on the way to this node's disk, from where it may be delivered. Its outcome would be unknown."""
    REPORTED = auto()


class WeakWriteRun(HasDeadline):
    """Takes one write through its phases. The deadline timer watches it only while it waits for this node's disk."""

    def __init__(self, shared: WeakWriteContext, write: PendingWrite, record: Record, topology: Topology) -> None:
        self._shared = shared
        self._context = shared.context
        self._write = write
        self._topology = topology
        self._key = write.key
        self._node_ids = topology.replicas_of(write.key)
        self._votes = write_votes(topology, write.key, write.batch.needed)
        self.deadline_s = write.deadline_s
        self._phase = Phase.SENDING
        self._set_record(record)

    def _set_record(self, record: Record) -> None:
        self._record = record
        self._replies: Replies | None = None
        self._protocol = WeakWrite(
            self._key,
            record,
            needed=self._write.batch.needed,
            majority=self._topology.majority,
            name_of=self._topology.name_of,
            horizon=self._shared.horizon,
            votes=self._votes,
            node_ids=self._node_ids,
            may_defer=self._shared.may_defer(self._write, record),
            may_merge=self._shared.may_merge(self._write, record),
        )

    # -- sending -----------------------------------------------------------------------------------------------------

    def note_replies(self, replies: Replies, *, was_sent: bool = True) -> None:
        """Record the replies that a shared round has received for the write, or that an accept would receive."""
        self._protocol.note_replies(replies, may_be_elsewhere=was_sent and len(replies) < len(self._node_ids))
        self._replies = replies

    def is_granted(self, reply: PeerResult) -> bool:
        return self._protocol.is_granted(reply)

    def on_announced(self, reply: PeerResult) -> None:
        """Send the write to all replicas, after the key's primary has replied to it or has failed to reply in time."""
        if not is_certainly_not_accepted(reply, self._record):
            self._protocol.may_be_applied = True
        self.send()

    def send(self, has_majority: bool = True) -> None:
        """Send the write to its replicas, or continue after the replies that were noted.

        Without a majority no primary could merge the write, so it does not yield.
        """
        steps = self._protocol.run(yielding=has_majority, replies=self._replies)
        deadline_s = self._write.batch.replica_deadline_s
        callbacks = self._on_result, self.on_too_few_acks
        driver = ProtocolDriver(
            self._context, self._key, steps, deadline_s, *callbacks, self._topology, votes=self._votes
        )
        driver.on_late_reply = partial(self._shared.minority_writes.note_reply, self._record.version)
        driver.start()

    def _on_result(self, result: WeakWriteResult) -> None:
        if isinstance(result, WriteAcknowledged):
            self.on_accepted()
        elif isinstance(result, WriteDeferred):
            self.defer()
        elif isinstance(result, RestartAbove):
            self._untrack()
            self._set_record(self._shared.new_record(self._write, above=result.highest))
            self.send()
        elif isinstance(result, WriteBlocked):
            self.on_too_few_acks()
        else:
            assert_never(result)

    def on_accepted(self) -> None:
        """Store a hint for the replicas that will miss the write, and then acknowledge the write."""
        targets = self._missed_replicas()
        by_name = self._topology.by_name
        holders = [by_name[name].node_id for name in sorted(self._protocol.acknowledged_by) if name in by_name]
        self._shared.minority_writes.add(self._key, self._record, holders, needs_hint=not targets)
        if targets and self._shared.hints.add(self._key, self._record, targets, False, partial(self._succeed, True)):
            self._enter(Phase.HINTING)
        else:
            self._succeed()
        self._untrack()

    def _missed_replicas(self) -> tuple[int, ...]:
        """Return the replicas that need a hint. A replica that is only slow needs none, as the write was sent to it."""
        protocol = self._protocol
        is_writable = self._context.peer_health.is_writable
        return tuple(
            node_id
            for node_id in self._node_ids
            if (not is_writable(node_id, self._record.value is not None) or node_id in protocol.unreachable)
            and self._topology.by_node_id[node_id].name not in protocol.acknowledged_by
        )

    def on_too_few_acks(self) -> None:
        """Handle a write that too few replicas acknowledged: store it for later delivery if allowed, or fail it."""
        protocol = self._protocol
        # A record from a wrong clock may win over this write in the end, although the client never read it.
        is_hintable = self._write.batch.is_hintable and not protocol.saw_future_version
        if protocol.is_displaced and not (protocol.may_merge or protocol.may_be_applied):
            self._fail(NO_CAPACITY_TO_DEFER)
        elif protocol.is_displaced and self._shared.hints.has_capacity(self._key, self._record):
            self._enter(Phase.STORING)
            on_stored = self._on_displaced_stored if is_hintable else self._fail
            self._shared.services.replica.states.store_displaced(self._key, self._record, on_stored)
        elif is_hintable and not protocol.is_displaced:
            self.hint()
        else:
            self._fail(HINT_STORAGE_FULL if protocol.is_displaced else "")

    # -- storing the only copy on this node --------------------------------------------------------------------------

    def defer(self) -> None:
        """Store the write on this node and start its merge. Acknowledge it when the first of the two has finished."""
        self._enter(Phase.RESERVING)
        self._context.ballots.when_durable(self._store_deferred)

    def _store_deferred(self) -> None:
        if self._phase is Phase.RESERVING:
            self._enter(Phase.STORING)
            self._shared.displaced.defer(self._key, self._record, self._on_deferred_stored, self._on_merged)
            if self._missing_copies():
                self._hand_over()

    def _missing_copies(self, others: Sequence[int] = ()) -> int:
        return self._shared.handover.missing_copies(self._key, self._write.batch.needed, others)

    def _on_deferred_stored(self) -> None:
        """If a membership change has begun to move the key away meanwhile, only the merge acknowledges the write."""
        self._follow(is_deferred=True)
        if not self._missing_copies():
            self._acknowledge_stored(self._own_copy())

    def _hand_over(self) -> None:
        commits, handover, batch = self._shared.services.commits, self._shared.handover, self._write.batch
        when_stored = partial(commits.on_durable, commits.ticket)

        def on_stored(others: Sequence[int]) -> None:
            if not self._missing_copies(others) or batch.is_hintable:
                self._acknowledge_stored((*self._own_copy(), *others))

        def on_end(others: Sequence[int] = ()) -> None:
            when_stored(partial(on_stored, others))

        steps = handover.run(self._key, self._record, batch.needed, lambda: self._phase is not Phase.REPORTED)
        targets = handover.targets(self._key, batch.needed)
        ProtocolDriver(
            self._context, self._key, steps, batch.replica_deadline_s, on_end, on_end, node_ids=targets
        ).start()

    def _own_copy(self) -> tuple[int, ...]:
        return self._shared.handover.own_copy(self._key)

    def _on_merged(self, outcome: WriteOk) -> None:
        self._shared.minority_writes.discard(self._record.version)
        needed = self._write.batch.needed
        if type(needed) is not LocalQuorum or self._votes_of(outcome.replicas) >= needed:
            self._report(outcome)

    def _votes_of(self, names: Collection[str]) -> int:
        """During a membership change, the weaker replica set counts."""
        return self._votes([node_id for node_id in self._node_ids if self._topology.name_of(node_id) in names])

    def hint(self) -> None:
        """Store a write that reached no replica as a hint, which is then its only copy."""
        self._enter(Phase.RESERVING)
        self._context.ballots.when_durable(self._store_hint)

    def _store_hint(self) -> None:
        if self._phase is not Phase.RESERVING:
            return
        if self._shared.hints.add(self._key, self._record, self._node_ids, True, self._on_hint_stored):
            self._enter(Phase.STORING)
            self._untrack()
        else:
            self._fail(HINT_STORAGE_FULL)

    def _on_hint_stored(self) -> None:
        self._follow()
        self._acknowledge_stored(())

    def _on_displaced_stored(self) -> None:
        self._follow()
        self._acknowledge_stored(self._own_copy())

    def _follow(self, is_deferred: bool = False) -> None:
        """Note that the write is on this node's disk, from where it will be delivered to the replicas."""
        self._untrack()
        if self._phase is not Phase.REPORTED:
            self._shared.minority_writes.add(self._key, self._record, (), needs_hint=False, is_deferred=is_deferred)

    def _acknowledge_stored(self, replicas: Sequence[int]) -> None:
        """Acknowledge a write that no replica has accepted. `replicas` are those that show it to reads."""
        if not self._shared.may_hold_only_copy:
            self._fail()
            return
        services = self._shared.services
        names = tuple(sorted(map(services.topology().name_of, replicas or (services.node_id,))))
        is_shown = bool(replicas)
        self._report(
            WriteOk(self._record.version, len(names), names, True, deferred=is_shown, unreplicated=not is_shown)
        )

    # -- outcomes ----------------------------------------------------------------------------------------------------

    def _enter(self, phase: Phase) -> None:
        self._phase = phase
        self._context.deadlines.add(self)

    def expire(self, now_s: float) -> None:
        """Respond at the deadline, so that a stalled disk cannot delay the response beyond it."""
        if self._phase is Phase.HINTING:
            self._succeed()
        elif self._phase is Phase.STORING:  # The write stays in flight until it is on disk.
            self._report(self._failure())
        else:
            self._fail()

    def _succeed(self, hinted: bool = False) -> None:
        names = tuple(sorted(self._protocol.acknowledged_by))
        self._report(WriteOk(self._protocol.version, len(names), names, hinted))

    def _fail(self, reason: str = "") -> None:
        self._untrack()
        self._report(self._failure(reason))

    def _failure(self, reason: str = "") -> Unknown | ReplicasUnavailable:
        names = tuple(sorted(self._protocol.acknowledged_by))
        needed, got = self._write.batch.needed, self._votes_of(names)
        if self._protocol.may_be_applied or self._phase is Phase.STORING:
            return Unknown(needed, got, names, self._record.version)
        return ReplicasUnavailable(needed, got, names, reason)

    def _report(self, outcome: WriteOutcome) -> None:
        if self._phase is not Phase.REPORTED:
            self._phase = Phase.REPORTED
            self._context.deadlines.discard(self)
            self._write.report(outcome)

    def _untrack(self) -> None:
        """Remove the write from the in-flight map, because it is now stored elsewhere or has failed for good."""
        self._shared.in_flight.pop(self._record.version, None)
