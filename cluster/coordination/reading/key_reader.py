"""Reads a single key at the strong, weak or eventual consistency level.

A strong read asks a majority of the key's replicas. If they disagree, the key's primary runs a read-back proposal,
which commits the current value. A weak or eventual read returns the newest record among the replicas that it asks.
protocol/reader.py has the algorithms, and digest_reads.py has the fast path for two replicas. protocol/overlap.py says
how a read finds the weak writes that no record shows. A read with a local quorum runs on the part of the topology that
is at this node's site.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import assert_never

from msgspec.structs import replace

from kvstore.cluster.coordination.driver import ProtocolDriver
from kvstore.cluster.coordination.expiry import is_expired, needs_read_back, new_read_back
from kvstore.cluster.coordination.reading.digest_reads import DigestReads
from kvstore.cluster.coordination.reading.read_repair import repair_replicas
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership.sickness import Sickness
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import Merge
from kvstore.cluster.model.consistency import Level, LocalQuorum, adjusted_quorum_size
from kvstore.cluster.model.intents import BUSY, intent_of, txn_record_of, visible_record
from kvstore.cluster.model.outbox import unexpired
from kvstore.cluster.model.patches import beneath_patches
from kvstore.cluster.model.requests import (
    NodeOverloaded,
    ReadOk,
    ReadOutcome,
    ReadRequest,
    ReplicasUnavailable,
    TimedOut,
    Unknown,
    WriteOk,
)
from kvstore.cluster.protocol.messages.replication import Change, ChangeOutcome, ReadBackResult, ReadRecord, RecordReply
from kvstore.cluster.protocol.overlap import lacks, must_find_deferred
from kvstore.cluster.protocol.reader import Agreed, NeedsReadBack, NewestRecord, StrongRead, WeakRead
from kvstore.cluster.protocol.writes.retries import LoggedResult
from kvstore.cluster.runtime.tasks import await_callback, call_safely
from kvstore.storage.ballot import NONE
from kvstore.storage.keyspace import partition_of
from kvstore.storage.record import INTENT_TYPE, Record, is_intent

READ_BACK_TIMEOUT_S = 5.0
"""The timeout of the background check that a weak read starts when it finds a key locked by a transaction."""
OUTCOME_LOOKUP_S = 0.25
"""When a weak read finds a key locked by a transaction, how long it waits to learn whether the transaction committed.
The limit does not apply to a read whose quorum overlaps every majority.
"""


class KeyReader:
    """Chooses the replicas for each read of a single key, and turns their replies into the read's outcome."""

    def __init__(self, services: NodeServices, deferred: Mapping[bytes, Record]) -> None:
        """`deferred` has the newest deferred write of each key that has one."""
        self._deferred = deferred
        self._services = services
        self._remoteness = services.remoteness
        self._distances = services.context.peer_health.distances
        self.context = services.context
        self.own_id = services.node_id
        self._replica = services.replica
        self._displaced = services.replica.states.displaced
        self._topology = services.topology
        self._is_readable = services.context.peer_health.is_readable
        self._sick = services.context.peer_health.sick
        self._rotation = 0
        self._digest_reads = DigestReads(services.context)
        self._reading_back: set[bytes] = set()

    async def read(self, request: ReadRequest) -> ReadOutcome:
        """Read a key at the request's consistency level, ignoring the request's fencing token and minimum version."""
        return await await_callback(partial(self.begin_read, request))

    def begin_read(
        self,
        request: ReadRequest,
        on_outcome: Callable[[ReadOutcome], None],
        *,
        with_deferred: bool = True,
        waits: bool = True,
    ) -> None:
        """Start reading a key. `on_outcome` is called exactly once, possibly before this method returns.

        Unless it `waits`, a strong read never asks the key's primary, where it could wait for a transaction. It returns
        an intent or an expired value as it is, and BUSY if the replicas do not agree.
        """
        if self._deferred and with_deferred and (deferred := self._deferred.get(request.key)) is not None:
            if waits:
                self._read_with_deferred(request, deferred, on_outcome)
            else:
                on_outcome(BUSY)
            return
        topology = self._topology()
        if type(request.needed) is LocalQuorum:
            topology, needed = self._services.local_read_quorum(topology)
            request = replace(request, needed=needed)
        partition = partition_of(request.key, topology.partitions)
        node_ids = topology.replica_ids[partition]
        own_id = self.own_id
        votes = len if topology.change is None else topology.votes[partition]
        is_strong = request.level is Level.STRONG
        if request.needed > topology.n > 0 or (is_strong and request.needed < topology.majority):
            request = replace(request, needed=adjusted_quorum_size(request.level, topology.n, request.needed))
        one_is_enough = not is_strong and request.needed == 1
        if one_is_enough and own_id in node_ids and votes((own_id,)) and self._is_readable(own_id):
            state = self._replica.peek_committed(request.key)
            if state is not None and self._sick.get(own_id) is not Sickness.HUNG_DISK:  # A hung disk misses all writes.
                names = (topology.by_node_id[own_id].name,)
                displaced = self._displaced.newest.get(request.key)
                self.finish_weak_read(request, state.record, displaced, names, request.timeout_s, on_outcome)
                return
        alive = self._preferred_replicas(node_ids)
        if votes(alive) < request.needed:
            if not (one_is_enough and self._begin_unverified_read(topology.owners[partition], request, on_outcome)):
                on_outcome(ReplicasUnavailable(request.needed, votes(alive), topology.names(alive)))
            return
        if votes is not len:
            # During rebalancing, prefer nodes in both replica sets. Nodes that may not have the key yet come last.
            sets = topology.replica_sets[partition]
            alive = tuple(sorted(alive, key=lambda node_id: [node_id not in replica_set for replica_set in sets]))
        deadline_s = self.context.clock.monotonic_s() + request.timeout_s
        read = _ReadRun(self, topology, request, alive, deadline_s, waits, on_outcome)
        two_are_enough = request.needed == topology.majority == 2 and len(alive) > 1 and votes(alive[:2]) >= 2
        if two_are_enough and alive[0] == own_id:
            state = self._replica.peek_readable(request.key)
            wants_deferred = not is_strong or must_find_deferred(2, topology.n)
            index = self._displaced
            is_lacking = index.newest and state and index.is_lacking(request.key, state.record, wants_deferred)
            if state is not None and not is_lacking and not needs_read_back(self.context, state.record):
                self._digest_reads.add(alive[1], request.key, state.record, read, topology.epoch, wants_deferred)
                return
        read.start()

    def _read_with_deferred(
        self, request: ReadRequest, deferred: Record, on_outcome: Callable[[ReadOutcome], None]
    ) -> None:
        """Read a key whose latest weak write through this node may not have reached the replicas yet.

        A weak read returns that write unless a replica has a newer one. A strong read first waits for its merge.
        """
        now_s = self.context.clock.monotonic_s
        deadline_s = now_s() + request.timeout_s

        def on_merged(_: ChangeOutcome) -> None:
            self.begin_read(replace(request, timeout_s=deadline_s - now_s()), on_outcome, with_deferred=False)

        if request.level is Level.STRONG:
            merge_by_s = deadline_s - request.timeout_s / 2
            self.context.submit(request.key, Merge(deferred), self._topology().majority, merge_by_s, on_merged)
        else:
            self.begin_read(request, partial(self._show_write, request.key, deferred, on_outcome), with_deferred=False)

    def _show_write(
        self, key: bytes, write: Record, on_outcome: Callable[[ReadOutcome], None], found: ReadOutcome
    ) -> None:
        """Complete a weak read with a weak write in place of the record that it has found, if that lacks the write."""
        if isinstance(found, ReadOk) and lacks(found.record, write):
            self.context.ballots.absorb(write.ballot)
            if found.record is not None and (patched := beneath_patches(write, found.record)) is not None:
                version = self.context.ballots.next_ballot()  # A real version would match a condition.
                record = self.visible_record(key, replace(patched, ballot=version, version=version))
                found = replace(found, record=record, is_estimate=True)
            else:
                found = replace(found, record=self.visible_record(key, write))
        on_outcome(found)

    def _begin_unverified_read(
        self, node_ids: tuple[int, ...], request: ReadRequest, on_outcome: Callable[[ReadOutcome], None]
    ) -> bool:
        """Read from a replica that has restarted without a majority. Return False if there is none."""
        if unverified := self.context.peer_health.unverified(node_ids):
            node_id = self.own_id if self.own_id in unverified else min(unverified, key=self._remoteness)
            reading = self._read_unverified(node_id, request, on_outcome)
            self._services.tasks.spawn(reading, "read an unverified replica")
        return bool(unverified)

    async def _read_unverified(
        self, node_id: int, request: ReadRequest, on_outcome: Callable[[ReadOutcome], None]
    ) -> None:
        read = ReadRecord(request.key, value=True, allows_unverified=True, is_only_replica=True, wants_deferred=True)
        reply = await self._services.send(node_id, read, request.timeout_s)
        if isinstance(reply, RecordReply):
            self.context.ballots.absorb(NONE if reply.record is None else reply.record.ballot)
            names = self._topology().names((node_id,))
            self.finish_weak_read(request, reply.record, reply.displaced, names, request.timeout_s, on_outcome)
        else:
            on_outcome(ReplicasUnavailable(request.needed, 0, ()))

    def finish_weak_read(
        self,
        request: ReadRequest,
        record: Record | None,
        write: Record | None,
        replicas: tuple[str, ...],
        remaining_s: float,
        on_outcome: Callable[[ReadOutcome], None],
    ) -> None:
        """Complete a weak or eventual read within `remaining_s` seconds, given the newest record that the replicas
        sent, and a weak write that this record may lack.

        A transaction responds to its client before it unlocks its keys. So a read that finds a locked key looks up
        whether the transaction has committed. The read returns the new value if so, and the old value otherwise.
        """
        if write is not None:
            on_outcome = partial(self._show_write, request.key, write, on_outcome)
        if record is None or not (record.expires_at_ms or record.content_type == INTENT_TYPE):
            on_outcome(ReadOk(record, len(replicas), replicas))
            return
        if request.ignores_intent:
            record = unexpired(visible_record(record), self.context.ballots.cluster_time_ms())
            on_outcome(ReadOk(record, len(replicas), replicas))
            return
        if (intent := intent_of(record)) is None or intent.after is None:
            on_outcome(ReadOk(self.visible_record(request.key, record), len(replicas), replicas))
            return

        topology = self._topology()
        must_know = request.needed + topology.majority > topology.n

        def on_transaction_record(found: ReadOutcome) -> None:
            if must_know and not isinstance(found, ReadOk):
                on_outcome(found)
                return
            outcome = txn_record_of(found.record).outcome if isinstance(found, ReadOk) else None
            committed = NONE if outcome is None else outcome.version_of(intent.attempt, request.key)
            visible = self.visible_record(request.key, record, is_committed=committed == intent.version)
            on_outcome(ReadOk(visible, len(replicas), replicas))

        timeout_s = remaining_s if must_know else min(OUTCOME_LOOKUP_S, remaining_s / 2)
        lookup = ReadRequest(intent.attempt.record_key, Level.STRONG, topology.majority, timeout_s)
        self.begin_read(lookup, on_transaction_record)

    def visible_record(self, key: bytes, record: Record | None, *, is_committed: bool = False) -> Record | None:
        """Return a record as a weak read shows it, hiding an expired value and an uncommitted transaction's value."""
        if (intent := intent_of(record)) is not None:
            record = intent.after if is_committed else intent.before
            self._start_read_back(key)
        return record.as_tombstone() if record and is_expired(self.context, record) else record

    def repair(
        self, topology: Topology, request: ReadRequest, returned: Record | None, held: Mapping[int, Record | None]
    ) -> None:
        """Repair the replicas that a read has found to differ. That may take a majority of all sites."""
        whole = self._topology() if type(request.needed) is LocalQuorum else topology
        repair_replicas(self.context, whole, request.key, returned, held)

    def _start_read_back(self, key: bytes) -> None:
        """Ask the key's primary, in the background, to unlock the key if the transaction that locked it was abandoned.

        Otherwise the transaction's value could stay hidden from weak reads until the next strong read of the key.
        """
        if key not in self._reading_back:
            self._reading_back.add(key)
            majority = self._topology().majority
            deadline_s = self.context.clock.monotonic_s() + READ_BACK_TIMEOUT_S
            change = new_read_back(self.context)
            self.context.submit(key, change, majority, deadline_s, lambda _: self._reading_back.discard(key))

    def _preferred_replicas(self, node_ids: tuple[int, ...]) -> tuple[int, ...]:
        """Return the readable replicas, nearest first and sick ones last. Equal ones take turns, to share the load."""
        own_id = self.own_id
        is_readable = self._is_readable
        others = [node_id for node_id in node_ids if node_id != own_id and is_readable(node_id)]
        if len(others) > 1:
            if (pending := self._digest_reads.pending).keys().isdisjoint(others):
                self._rotation += 1
                offset = self._rotation % len(others)
                others = others[offset:] + others[:offset]
            else:  # Joining a message that is about to be sent is cheaper than waking another replica.
                others.sort(key=pending.__contains__, reverse=True)
            has_penalty = self._sick or self.context.peer_health.has_unwritable_node
            if self._distances.far or has_penalty or own_id not in node_ids:
                others.sort(key=self._remoteness)
        if not (own_id in node_ids and is_readable(own_id)):
            return tuple(others)
        has_bad_disk = own_id in self._sick and self._sick[own_id] in (Sickness.SLOW_DISK, Sickness.HUNG_DISK)
        return (*others, own_id) if has_bad_disk else (own_id, *others)


@dataclass(slots=True, eq=False)
class _ReadRun:
    """One read of a key that has to wait for replies from replicas."""

    reader: KeyReader
    topology: Topology
    """For a local quorum, this is only the part at this node's site."""
    request: ReadRequest
    alive: tuple[int, ...]
    """The readable replicas, in the order in which they are asked."""
    deadline_s: float
    waits: bool
    on_outcome: Callable[[ReadOutcome], None]
    _read: StrongRead | WeakRead = field(init=False)

    def agreed(self, record: Record | None, other: int) -> None:
        """Complete the read with a record that this node and the node `other`, together a majority, both hold."""
        if record is not None:
            self.reader.context.ballots.absorb(record.ballot)
        call_safely(self.on_outcome, ReadOk(record, 2, self.topology.names((self.reader.own_id, other))))

    def start(self) -> None:
        """Send this read's own requests to the replicas, without batching it with other reads."""
        reader = self.reader
        topology = self.topology
        request = self.request
        alive = self.alive
        key = request.key
        needed = request.needed
        votes = topology.votes_of(request.key)
        first = alive[:needed]
        while votes(first) < needed:
            first = alive[: len(first) + 1]
        if request.level is Level.STRONG:
            finds_deferred = must_find_deferred(needed, topology.n)
            self._read = StrongRead(
                key, majority=topology.majority, needed=needed, first=first, votes=votes, wants_deferred=finds_deferred
            )
        else:
            targets = alive if request.level is Level.EVENTUAL and reader.own_id not in alive else first
            self._read = WeakRead(key, needed=needed, first=targets, votes=votes)
        steps = self._read.run()
        ProtocolDriver(reader.context, key, steps, self.deadline_s, self._on_result, self._on_timeout, topology).start()

    def _on_result(self, result: Agreed | NewestRecord | NeedsReadBack) -> None:
        context = self.reader.context
        if isinstance(result, NeedsReadBack) and not self.waits:
            call_safely(self.on_outcome, BUSY)
            return
        needs_commit = isinstance(result, Agreed) and self.waits and needs_read_back(context, result.record)
        if isinstance(result, NeedsReadBack) or needs_commit:
            self._propose(new_read_back(context), self._on_read_back if needs_commit else self._merge_if_lacking)
            return
        names = self.topology.names(result.node_ids)
        if result.record is not None:  # A client's next write through this node must be ordered after what it read.
            context.ballots.absorb(result.record.ballot)
        if isinstance(result, NewestRecord):
            remaining_s = self.deadline_s - context.clock.monotonic_s()
            finish = partial(self.reader.finish_weak_read, self.request, result.record, result.lacking)
            call_safely(finish, names, remaining_s, self.on_outcome)
        elif isinstance(result, Agreed):
            call_safely(self.on_outcome, ReadOk(result.record, len(names), names))
        else:
            assert_never(result)
        self.reader.repair(self.topology, self.request, result.record, self._read.held)

    def _propose(self, change: Change, on_outcome: Callable[[ChangeOutcome], None]) -> None:
        self.reader.context.submit(self.request.key, change, self.topology.majority, self.deadline_s, on_outcome)

    def _merge_if_lacking(self, outcome: ChangeOutcome) -> None:
        """Complete a strong read after its read-back, unless the committed record lacks a replica's weak write."""
        assert isinstance(self._read, StrongRead)
        if isinstance(outcome, ReadBackResult) and (write := self._read.write_to_merge(outcome.record)) is not None:
            self._propose(Merge(write), self._on_merged)
        else:
            self._on_read_back(outcome)

    def _on_merged(self, outcome: ChangeOutcome) -> None:
        if isinstance(outcome, WriteOk | ReadBackResult):
            self._propose(new_read_back(self.reader.context), self._on_read_back)
        else:
            self._on_read_back(outcome)

    def _on_read_back(self, outcome: ChangeOutcome) -> None:
        """Complete a strong read with the record that the key's primary committed for it, or report the failure.

        An unknown outcome is reported as a timeout. So is an intent, which must never be returned as a value.
        """
        if isinstance(outcome, ReadBackResult) and not is_intent(outcome.record):
            names = tuple(sorted({*outcome.replicas, *self.topology.names(self._read.held)}))
            call_safely(self.on_outcome, ReadOk(outcome.record, len(names), names))
            if self.request.needed > self.topology.majority:  # The read-back may have left out a differing replica.
                self.reader.repair(self.topology, self.request, outcome.record, self._read.held)
        elif isinstance(outcome, ReplicasUnavailable | NodeOverloaded):
            call_safely(self.on_outcome, outcome)
        elif isinstance(outcome, ReadBackResult | Unknown | LoggedResult):
            self._on_timeout()
        else:
            assert_never(outcome)

    def _on_timeout(self) -> None:
        replied = self.topology.names(self._read.held)
        call_safely(self.on_outcome, TimedOut(self.request.needed, len(replied), replied))
