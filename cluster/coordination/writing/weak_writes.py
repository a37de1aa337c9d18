"""Weak and eventual writes on their way, and the hints that they leave behind.

    enough replicas have it ............... written; home replicas that seem dead are left a hint, on disk before the
                                            answer
    an eventual write for one copy that
      no home replica can be asked ........ kept as a sole hint: written
      none has acknowledged for a while ... the same; what was sent may still arrive, under the same ballot
      all refused, and can't merge now .... kept aside, and merged back: written
    any other that falls short ............ unknown, and kept aside where it was refused; or not applied

A hint never counts as one of several copies that were asked for.

Where all home replicas seem alive and nothing is seen to stand in its way, it goes in an accept round (rounds.py) with
the others of its turn; what is not taken at once begins its conversation with that very accept.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from kvstore.cluster.coordination.driver import HasDeadline, ProtocolContext, ProtocolDriver
from kvstore.cluster.coordination.hints import HintedHandoff, StoreDisplaced
from kvstore.cluster.coordination.writing.batch import ChangeBatch, PendingWrite, tell
from kvstore.cluster.coordination.writing.contention import Announcements
from kvstore.cluster.coordination.writing.rounds import Round, Turn, messages_of, votes_of
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import PutChange
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ReplicasUnavailable, Unknown, WriteOk, WriteOutcome
from kvstore.cluster.protocol.messages import Accept, AcceptMany, PeerResult
from kvstore.cluster.protocol.weak_write import (
    RestartAbove,
    WeakWrite,
    WriteAcknowledged,
    WriteBlocked,
    is_certainly_not_accepted,
)
from kvstore.cluster.replica.replica import Replica
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.storage.ballot import NONE
from kvstore.storage.keyspace import partition_of
from kvstore.storage.record import Record

HINT_AFTER_S = 1.0
"""How long an eventual write waits for a home replica before it is kept as a hint; half its timeout if that is
shorter. Far above a healthy answer."""
FULL = (
    "no home replica of the key answers, and what this node keeps for absent replicas already fills hints_bytes_max. "
    "Wait until nodes return, or give it more room"
)


class WeakWriter:
    """The weak and eventual writes of one node."""

    def __init__(
        self,
        context: ProtocolContext,
        replica: Replica,
        topology: Callable[[], Topology],
        own_id: int,
        *,
        hints: HintedHandoff,
        keep_aside: StoreDisplaced,
        clock_offset_max_s: float,
    ) -> None:
        self.context = context
        self._replica = replica
        self._topology = topology
        self.own_id = own_id
        self.hints = hints
        self.keep_aside = keep_aside
        self._clock_offset_max_s = clock_offset_max_s
        self.in_flight: dict[int, bytes] = {}
        """Of the writes that nobody but this node may know of: the key, by origin."""
        self._announcements = Announcements(context, topology().partitions)
        self._turn = Turn(context, topology, self._begin)

    @property
    def may_keep_alone(self) -> bool:
        """Whether a write that is on no disk but this node's may be called written."""
        topology = self._topology()
        return not (topology.is_changed and topology.is_transient(self.own_id))

    def submit(self, batch: ChangeBatch, places: Iterable[int], level: Level) -> None:
        """Writes what stands at these places; each has its outcome exactly once, by the deadline."""
        if level is Level.EVENTUAL and batch.needed == 1 and self.may_keep_alone:
            now_s = self.context.clock.monotonic_s()
            batch.hint_s = min(now_s + HINT_AFTER_S, (now_s + batch.deadline_s) / 2)
        for place in places:
            self._turn.add((batch, place))

    def _begin(self, writes: list[PendingWrite], alive: list[int], topology: Topology) -> None:
        together: dict[int, tuple[list[Accept], list[PendingWrite]]] = {}
        """By how many replicas they need."""
        there = votes_of(writes, topology)(alive)
        for write in writes:
            batch, place = write
            key = batch.changes[place][0]
            if there < batch.needed and not batch.is_hintable:
                tell(write, ReplicasUnavailable(batch.needed, there, topology.names(alive)))
                continue
            # A record that lies here may be stamped far ahead, by a clock that was wrong before this node last started.
            state = self._replica.peek(key)
            record = self.record_of(write, above=NONE if state is None else state.ballot)
            if there == topology.n and not self._is_announced(write, record, topology):
                continue
            # Not where the key is on disk only, nor where something is seen that a weak write steps back for.
            if there == topology.n and state is not None and state.promised <= state.ballot:
                accepts, accepted = together.setdefault(batch.needed, ([], []))
                accepts.append(Accept(key, record, NONE, yielding=True))
                accepted.append(write)
            else:
                call_safely(_WeakWriting(self, write, record, topology).start, bool(there))
        for needed, (accepts, accepted) in together.items():
            for request, some in messages_of(accepts, accepted):
                call_safely(_WeakRound(self, alive, topology, needed, request, some).begin)

    def _is_announced(self, write: PendingWrite, record: Record, topology: Topology) -> bool:
        """Whether the key's primary knows that there are weak writes; else it is told by this one, which then goes on
        by itself."""
        key = write[0].changes[write[1]][0]
        primary = topology.replicas_of(key)[0]
        partition = partition_of(key, topology.partitions)
        if primary == self.own_id or self._announcements.is_known(partition):
            return True
        go_on = _WeakWriting(self, write, record, topology).announced
        self._announcements.make(partition, primary, Accept(key, record, NONE, yielding=True), go_on)
        return False

    def record_of(self, write: PendingWrite, above: int) -> Record:
        """What is written, under a new ballot above that one."""
        key, put = write[0].changes[write[1]]
        assert type(put) is PutChange, "nothing else is written weakly"
        ballot = self.context.ballots.next_ballot(above)
        self.in_flight[ballot] = key
        return Record(ballot, ballot, True, put.value, put.content_type, put.expires_at_ms)

    def horizon(self, ballot: int) -> int:
        """Above it lies no origin that a clock which is right gave out by now."""
        return self.context.ballots.horizon(ballot, self._clock_offset_max_s)

    def oldest_version(self, partition: int) -> int | None:
        """The lowest origin of the writes of this partition that are under way; None when there is none."""
        partitions = self._topology().partitions
        versions = (version for version, key in self.in_flight.items() if partition_of(key, partitions) == partition)
        return min(versions, default=None)


class _WeakRound(Round[WeakWriter]):
    """Those that go together. Once it is sent, nobody can say that one is not applied."""

    request: AcceptMany
    hedges = True

    def granted(self, places: list[int], node_ids: tuple[int, ...]) -> None:
        """As many as were asked for have them on disk. Who is merely slow was sent them; who is gone needs a hint."""
        is_anybody_gone = self.lost or not all(map(self.context.peer_health.is_writable, self.asked))
        names = self.topology.names(node_ids)
        told: dict[ChangeBatch, list[tuple[int, WriteOk]]] = {}
        for at in places:
            if is_anybody_gone:
                self._conversation(at, node_ids).taken()
                continue
            version = self.request.accepts[at].record.version
            (batch, place) = self.writes[at]
            del self.owner.in_flight[version]
            told.setdefault(batch, []).append((place, WriteOk(version, len(node_ids), names)))
        for batch, outcomes in told.items():
            call_safely(batch.on_outcomes, outcomes)

    def left(self, place: int) -> None:
        """See Round."""
        self._conversation(place, ()).start(is_anybody_there=True)

    def overdue(self, place: int) -> None:
        """See Round. There is no time to ask again."""
        self._conversation(place, self.votes(place)).fell_short()

    def _conversation(self, place: int, node_ids: tuple[int, ...]) -> _WeakWriting:
        """Its own, from here on; these replicas have it."""
        record = self.request.accepts[place].record
        writing = _WeakWriting(self.owner, self.writes[place], record, self.topology)
        writing.heard(self.topology.names(node_ids), self.lost)
        return writing


class _WeakWriting(HasDeadline):
    """One of them. In the sweeper only while it waits for this node's own disk."""

    def __init__(self, writer: WeakWriter, write: PendingWrite, record: Record, topology: Topology) -> None:
        self._writer = writer
        self._of = write
        self._topology = topology
        self._batch = write[0]
        self._key = write[0].changes[write[1]][0]
        self._is_hintable = self._batch.is_hintable
        self.deadline_s = self._batch.deadline_s
        self._is_told = self._is_over = self._is_kept = False
        self._set_record(record)

    def _set_record(self, record: Record) -> None:
        topology = self._topology
        node_ids = self._topology.replicas_of(self._key)
        self._record = record
        self._write = WeakWrite(
            self._key,
            record,
            needed=self._batch.needed,
            majority=topology.majority,
            replicas=len(node_ids),
            name_of=topology.name_of,
            horizon=self._writer.horizon,
            votes=topology.votes_of(self._key),
            node_ids=node_ids,
        )

    def heard(self, names: tuple[str, ...], lost: list[int]) -> None:
        """What the round knows that it was in: replicas have it, and from others no answer will come."""
        self._write.may_be_applied = True
        self._write.acknowledged_by.update(names)
        self._write.unreachable = list(lost)

    def announced(self, answer: PeerResult) -> None:
        """Begins, now that the key's primary has been asked for itself, and has answered this."""
        if not is_certainly_not_accepted(answer, self._record):
            self.heard((), [])
        self.start(is_anybody_there=True)

    def start(self, is_anybody_there: bool) -> None:
        """Begins."""
        if not is_anybody_there:
            self._keep_sole()
            return
        context = self._writer.context
        node_ids = self._topology.replicas_of(self._key)
        until_s = self._batch.asked_until_s
        ProtocolDriver(
            context, self._key, self._write.run(), node_ids, until_s, self._ended, self.fell_short, self._topology
        ).start()

    def _ended(self, end: WriteAcknowledged | WriteBlocked | RestartAbove) -> None:
        if isinstance(end, WriteAcknowledged):
            self.taken()
        elif isinstance(end, RestartAbove):
            self._release()
            self._set_record(self._writer.record_of(self._of, above=end.highest))
            self.start(is_anybody_there=True)
        else:
            self.fell_short()

    # -- enough have it ----------------------------------------------------------------------------------------------

    def taken(self) -> None:
        """Each home replica that will not have it by itself is left a hint."""
        targets = self._missed()
        if targets and self._writer.hints.add(self._key, self._record, targets, False, self._hinted):
            self._wait(then=self._acknowledge)
        else:
            self._acknowledge()
        self._release()

    def _missed(self) -> tuple[int, ...]:
        """The home replicas that will not have it by themselves. One that is merely slow will, for it was sent it."""
        write = self._write
        by_node_id = self._topology.by_node_id
        is_writable = self._writer.context.peer_health.is_writable
        needs_room = self._record.value is not None
        return tuple(
            node_id
            for node_id in self._topology.replicas_of(self._key)
            if (not is_writable(node_id, needs_room) or node_id in write.unreachable)
            and by_node_id[node_id].name not in write.acknowledged_by
        )

    def _hinted(self) -> None:
        if not self._is_over:
            self._writer.context.deadlines.discard(self)
            self._acknowledge(hinted=True)

    def _acknowledge(self, hinted: bool = False) -> None:
        names = tuple(sorted(self._write.acknowledged_by))
        self._tell(WriteOk(self._write.version, len(names), names, hinted))

    # -- too few have it, and there is no time or no way to go on ----------------------------------------------------

    def fell_short(self) -> None:
        """What comes of it depends on what was asked for, and on what stood in its way."""
        writer = self._writer
        write = self._write
        if write.saw_future_version:
            self._is_hintable = False  # what stands in its way may win over it in the end, and it was never read
        if write.is_displaced and writer.hints.has_capacity(self._key, self._record):
            self._is_kept = True
            self._wait(then=self._admit)
            writer.keep_aside(self._key, self._record, self._kept_aside)
        elif self._is_hintable and not write.is_displaced:
            self._keep_sole()
        else:
            self._release()
            self._admit(FULL if write.is_displaced else "")

    def _kept_aside(self) -> None:
        self._release()
        if self._is_hintable:
            self._kept()
        elif not self._is_over:
            self._writer.context.deadlines.discard(self)
            self._admit()

    def _keep_sole(self) -> None:
        """Its ballot must not be given out again after a crash: first the clock's ceiling, then the hint."""
        self._wait(then=self._give_up)
        self._writer.context.ballots.when_durable(self._put_sole)

    def _give_up(self) -> None:
        """The clock's ceiling did not get to the disk in time, and so neither did the hint."""
        self._release()
        self._admit()

    def _put_sole(self) -> None:
        if self._is_over:
            return
        self._then = self._admit_hint
        node_ids = self._topology.replicas_of(self._key)
        is_there_room = self._writer.hints.add(self._key, self._record, node_ids, True, self._kept)
        self._release()
        if not is_there_room:
            self._writer.context.deadlines.discard(self)
            self._admit(FULL)

    def _kept(self) -> None:
        """It is on this node's disk, and will be brought to the others from there."""
        if not self._is_over:
            self._writer.context.deadlines.discard(self)
            if self._writer.may_keep_alone:
                self._tell(WriteOk(self._record.version, 1, self._topology.names([self._writer.own_id]), hinted=True))
            else:
                self._admit_hint()

    def _admit_hint(self) -> None:
        """The hint is on its way to the disk, and the time is up."""
        self._is_kept = True
        self._admit()

    def _admit(self, reason: str = "") -> None:
        """Tells what is known of a write that fell short."""
        names = tuple(sorted(self._write.acknowledged_by))
        needed = self._batch.needed
        if self._write.may_be_applied or self._is_kept:
            self._tell(Unknown(needed, len(names), names, self._record.version))
        else:
            self._tell(ReplicasUnavailable(needed, len(names), names, reason))

    def _tell(self, outcome: WriteOutcome) -> None:
        """The first word counts: what comes of it later is nobody's news."""
        if not self._is_told:
            self._is_told = True
            tell(self._of, outcome)

    # -- waiting for this node's disk --------------------------------------------------------------------------------

    def _wait(self, then: Callable[[], None]) -> None:
        """A stalled disk must not hold up the answer beyond the deadline: `then` gives it."""
        self._then = then
        self._writer.context.deadlines.add(self)

    def expire(self, now_s: float) -> None:
        """The disk did not get done in time."""
        self._is_over = True
        self._then()

    def _release(self) -> None:
        """From here on somebody else knows of it: a replica, the hints, what is kept aside, or nobody."""
        self._writer.in_flight.pop(self._record.version, None)
