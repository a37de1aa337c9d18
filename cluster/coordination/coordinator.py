"""The coordinator, which executes a client's request on whichever node received that request.

    strong write               the key's primary proposes it              writing/primary.py, forwarding/forwarder.py
    write by a sole writer     this node proposes it, if it is a replica  writing/primary.py
    weak or eventual write     one accept round, sent by this node        weak_writing/weak_writes.py
    read                       one round of reads, sent by this node      reading/key_reader.py
    write with fencing token   the token is checked, then as above        granted_fences.py
    read with fencing token    the primary stores the token on the key    read_fenced() in this module

A request continues even if its client disconnects. Its protocol run belongs to the deadline timer and not to the task
that awaits the result, so cancelling that task does not cancel anything that was sent.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from operator import itemgetter
from typing import Any, assert_never

from msgspec.structs import replace

from kvstore.cluster.coordination.driver import OnOutcome
from kvstore.cluster.coordination.expiry import new_read_back
from kvstore.cluster.coordination.fencing.granted_fences import GrantedFences
from kvstore.cluster.coordination.forwarding.forwarder import Forwarder
from kvstore.cluster.coordination.reading.key_reader import KeyReader
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.weak_writing.weak_writes import WeakWriter
from kvstore.cluster.coordination.writing.primary import Primary
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.changes import Merge, PutChange, highest_fence_seen, live_version
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.erasures import ERASURES_KEY
from kvstore.cluster.model.history import HISTORY_PREFIX
from kvstore.cluster.model.requests import (
    Conflict,
    FencedReadOutcome,
    FencingToken,
    InvalidFence,
    NodeOverloaded,
    NoDiskSpace,
    ReadOk,
    ReadRequest,
    ReplicasUnavailable,
    TimedOut,
    Unknown,
    WriteOutcome,
)
from kvstore.cluster.protocol.disk_full import change_needs_disk_space
from kvstore.cluster.protocol.messages.replication import Change, ReadBackResult
from kvstore.cluster.protocol.writes.retries import LoggedResult
from kvstore.cluster.runtime.tasks import await_callback, call_safely
from kvstore.cluster.write_path.batch import ChangeBatch, OnOutcomes, RunningWrites, Writes, batch_of_one, report_single
from kvstore.storage.keyspace import slices_of

NO_SPACE_FOR_VALUE = (
    "Disk full: this node has too little free space for this value and the writes that are in progress. "
    "Delete keys or enlarge the disk"
)


class Coordinator:
    """Routes the reads and writes of single keys, and checks their fencing tokens."""

    def __init__(self, services: NodeServices, weak_writer: WeakWriter, primary: Primary) -> None:
        self._services = services
        self._context = services.context
        self._health = services.health
        self._space = services.replica.space
        self._topology = services.topology
        self._own_id = services.node_id
        self._weak_writer = weak_writer
        self._primary = primary
        self._forwarder = Forwarder(services, self.submit)
        self._displaced = weak_writer.shared.displaced
        self.deferred = self._displaced.deferred
        self._hooks = services.hooks
        self.running: set[RunningWrites] = set()
        self.delayed: set[RunningWrites] = set()
        """The unfinished writes that have a wait between the check of their policies and their entry in `running`."""
        self.reader = KeyReader(services, self.deferred)
        self.read = self.reader.read
        self.granted_fences = GrantedFences(services, self.read)
        self.forwarded = 0
        """The number of writes that this node has forwarded to another node, because that node is the key's primary."""

    # -- writes ------------------------------------------------------------------------------------------------------

    async def write(self, write: Writes) -> WriteOutcome:
        """Write or delete one key, after a check of its fencing token."""
        ((key, operation),) = write.operations
        self.delayed.add(delayed := RunningWrites(write.operations, 1))
        try:
            if (fence := operation.fence) is not None:
                deadline_s = self._context.clock.monotonic_s() + write.timeout_s
                rejection: WriteOutcome | None = self._check_write(key, operation, write.needed)
                rejection = rejection or await self.check_fence(fence, key, write.timeout_s, bool(operation.request_id))
                if rejection is not None:
                    return rejection
                write = replace(write, timeout_s=deadline_s - self._context.clock.monotonic_s())
            return await await_callback(lambda done: self.begin_writes(write, partial(report_single, done)))
        finally:
            self.delayed.discard(delayed)

    def begin_write(self, write: Writes, on_outcome: OnOutcome) -> None:
        """Start one write as begin_writes() does. `on_outcome` gets the outcome or an exception once."""
        self.begin_writes(write, partial(report_single, on_outcome))

    def begin_writes(self, writes: Writes, on_outcomes: OnOutcomes) -> None:
        """Start writes, without a check of their fencing tokens. `on_outcomes` may be called before this returns."""
        if self._hooks.delay is None:
            self._begin_admitted(writes, on_outcomes)
            return
        operations, now_s = writes.operations, self._context.clock.monotonic_s
        deadline_s = now_s() + writes.timeout_s
        self.delayed.add(delayed := RunningWrites(operations, len(operations)))

        def begin(indexes: Sequence[int]) -> None:
            def report(outcomes: Sequence[tuple[int, Any]]) -> None:
                on_outcomes([(indexes[index], outcome) for index, outcome in outcomes])

            part = replace(writes, operations=[operations[index] for index in indexes], timeout_s=deadline_s - now_s())
            self._begin_admitted(part, partial(self._report, delayed, report))

        self._hooks.delay([key for key, _ in operations], writes.timeout_s, begin)

    def _begin_admitted(self, writes: Writes, on_outcomes: OnOutcomes) -> None:
        context, operations, needed = self._context, writes.operations, writes.needed
        deadline_s = context.clock.monotonic_s() + writes.timeout_s
        batch = self.track(ChangeBatch(_puts_of(operations, context.ballots.now_ms()), needed, deadline_s, on_outcomes))
        batch.above = writes.above
        indexes: Sequence[int] = range(len(operations))
        if self._health.flags or self._space.is_low:
            rejections = {index: found for index in indexes if (found := self._check_write(*operations[index], needed))}
            indexes = [index for index in indexes if index not in rejections]
            if rejections:
                call_safely(batch.on_outcomes, list(rejections.items()))
        if writes.level is not Level.STRONG:
            self._weak_writer.submit(batch, indexes, writes.level)
        elif writes.is_sole_writer and all(self._is_writable_replica(key) for key, _ in operations):
            self._primary.submit(batch, indexes)
        else:
            self.submit(batch, indexes)

    def track(self, batch: ChangeBatch) -> ChangeBatch:
        """List the batch as running until all its writes have their outcomes, and return it."""
        self.running.add(running := RunningWrites(batch.changes, len(batch.changes)))
        batch.on_outcomes = partial(self._report, running, batch.on_outcomes)
        return batch

    def _report(self, running: RunningWrites, on_outcomes: OnOutcomes, outcomes: Sequence[tuple[int, Any]]) -> None:
        running.unfinished -= len(outcomes)
        if not running.unfinished:
            self.untrack(running)
        on_outcomes(outcomes)

    def untrack(self, running: RunningWrites) -> None:
        self.running.discard(running)
        self.delayed.discard(running)
        if self._hooks.on_finished is not None:
            self._hooks.on_finished(running)

    def _is_writable_replica(self, key: bytes) -> bool:
        peer_health = self._context.peer_health
        is_writable = self._own_id in peer_health.writable(self._topology().replicas_of(key))
        return is_writable and not peer_health.own_sickness

    def _check_write(self, key: bytes, operation: Any, needed: int) -> NoDiskSpace | ReplicasUnavailable | None:
        """A history is written outside a transaction only to make it smaller. The list of erasures is bounded."""
        needs_disk_space = not (operation.deletes or key.startswith((HISTORY_PREFIX, ERASURES_KEY)))
        rejection = self.check_writable(needed, needs_disk_space=needs_disk_space)
        if rejection is None and needs_disk_space and not self._space.fits(len(operation.action.value)):
            return NoDiskSpace(NO_SPACE_FOR_VALUE)
        return rejection

    def check_writable(self, needed: int, *, needs_disk_space: bool) -> NoDiskSpace | ReplicasUnavailable | None:
        """Return the rejection for a write if this node is too unhealthy to coordinate it, and None otherwise.

        Other nodes may still be able to take a write that this node rejects.
        """
        if not self._health.flags:
            return None
        is_stuck = bool(self._health.flags & HealthFlag.STUCK)
        reason_for = self._health.reason_for
        if (needs_disk_space or is_stuck) and (reason := reason_for(HealthFlag.READ_ONLY)) is not None:
            return NoDiskSpace(reason)
        if (reason := reason_for(HealthFlag.STUCK) or reason_for(HealthFlag.BAD_CLOCK)) is not None:
            return ReplicasUnavailable(needed, 0, (), reason)
        return None

    def submit_one(self, key: bytes, change: Change, needed: int, deadline_s: float, on_outcome: OnOutcome) -> None:
        """Send one write to the primary of its key. `on_outcome` is called exactly once, by the deadline."""
        self.submit(self.track(batch_of_one(key, change, needed, deadline_s, on_outcome)))

    def submit(self, batch: ChangeBatch, indexes: Sequence[int] = (0,), rejected_by: tuple[int, ...] = ()) -> None:
        """Send the batch's writes at `indexes` to the primaries of their keys, skipping the nodes in `rejected_by`."""
        changes = batch.changes
        if self._displaced.deferred:  # The primary must get this node's earlier weak write of a key first.
            for index in indexes:
                if type(changes[index][1]) is not Merge:
                    self._displaced.merge_if_waiting(changes[index][0])
        if len(indexes) == 1:
            self._send_to(self._choose_primary(batch, indexes[0], rejected_by), batch, indexes, rejected_by)
            return
        for primary, group in self._group_by_primary(batch, indexes, rejected_by).items():
            self._send_to(primary, batch, group, rejected_by)

    def _group_by_primary(
        self, batch: ChangeBatch, indexes: Sequence[int], rejected_by: tuple[int, ...]
    ) -> Mapping[int | ReplicasUnavailable, Sequence[int]]:
        choose = partial(self._choose_primary, batch, rejected_by=rejected_by)
        if (
            self._context.peer_health.has_unwritable_node
        ):  # The choice depends on the change: a full disk takes deletes.
            primaries = list(map(choose, indexes))
        else:
            topology = self._topology()
            partitions = slices_of(map(itemgetter(0), map(batch.changes.__getitem__, indexes)), topology.partitions)
            replicas = list(map(topology.replica_ids.__getitem__, partitions))
            chosen = {node_ids: choose(index) for node_ids, index in dict(zip(replicas, indexes, strict=True)).items()}
            if len(distinct := set(chosen.values())) == 1:
                return {distinct.pop(): indexes}
            primaries = list(map(chosen.__getitem__, replicas))
        groups: defaultdict[int | ReplicasUnavailable, list[int]] = defaultdict(list)
        for index, primary in zip(indexes, primaries, strict=True):
            groups[primary].append(index)
        return groups

    def _choose_primary(
        self, batch: ChangeBatch, index: int, rejected_by: tuple[int, ...]
    ) -> int | ReplicasUnavailable:
        """Return the id of the node that should act as primary for a write, or an error if too few replicas are
        writable.
        """
        key, change = batch.changes[index]
        node_ids = self._topology().replicas_of(key)
        peer_health = self._context.peer_health
        alive = peer_health.writable(node_ids)
        if len(alive) < len(node_ids) and not change_needs_disk_space(key, change):
            alive = peer_health.writable(node_ids, needs_space=False)
        candidates = [node_id for node_id in alive if node_id not in rejected_by] if rejected_by else alive
        # All replicas are always enough, because the replication factor may have dropped since the request arrived.
        if candidates and (len(alive) >= batch.needed or len(alive) == len(node_ids)):
            return candidates[0]
        return ReplicasUnavailable(batch.needed, len(candidates), self._topology().names(candidates))

    def _send_to(
        self,
        primary: int | ReplicasUnavailable,
        batch: ChangeBatch,
        indexes: Sequence[int],
        rejected_by: tuple[int, ...],
    ) -> None:
        if primary == self._own_id:
            self._primary.submit(batch, indexes)
        elif isinstance(primary, ReplicasUnavailable):
            call_safely(batch.on_outcomes, [(index, primary) for index in indexes])
        else:
            self.forwarded += 0 if rejected_by else len(indexes)
            self._forwarder.forward(primary, batch, indexes, rejected_by)

    # -- fencing tokens ----------------------------------------------------------------------------------------------

    async def read_fenced(self, request: ReadRequest, fence: FencingToken) -> FencedReadOutcome:
        """Store a fencing token on a key and read the key at the strong level.

        After this read, no earlier holder of the lock can write the key.
        """
        deadline_s = self._context.clock.monotonic_s() + request.timeout_s
        rejection = await self.check_fence(fence, request.key, request.timeout_s)
        if rejection is not None:
            return rejection
        topology = self._topology()
        if request.needed + topology.majority - 1 > topology.n:  # A proposal can miss the writes of a minority.
            found = await self.read(replace(request, timeout_s=deadline_s - self._context.clock.monotonic_s()))
            if not isinstance(found, ReadOk):
                return found
        if self._hooks.wait is not None:
            await self._hooks.wait([request.key], deadline_s - self._context.clock.monotonic_s())
        change = new_read_back(self._context, fence)
        outcome = await self._services.propose(request.key, change, deadline_s, request.needed)
        if isinstance(outcome, ReadBackResult):
            names = outcome.replicas
            record = outcome.record
            if record is not None:
                self._context.ballots.absorb(record.ballot)
            return change.conflict(record, names) or ReadOk(record, len(names), names)
        if isinstance(outcome, ReplicasUnavailable | NodeOverloaded):
            return outcome
        if isinstance(outcome, Unknown | LoggedResult):  # Only a faulty primary answers a read with a write's result.
            replied = outcome.replicas if isinstance(outcome, Unknown) else ()
            return TimedOut(request.needed, len(replied), replied)
        assert_never(outcome)

    async def check_fence(
        self, fence: FencingToken, key: bytes, timeout_s: float, may_be_retry: bool = False
    ) -> Conflict | InvalidFence | ReplicasUnavailable | NodeOverloaded | None:
        """Check that the lock really granted a request's fencing token. Return None if so, and otherwise the rejection.

        A fencing token that passes this check can still be rejected later, if the key has seen a higher one. If the
        token was never granted and the key has also seen a higher one, the rejection is a Conflict (stale token). With
        `may_be_retry`, a stale token passes this check. The key then returns the result of an earlier attempt if there
        was one, and otherwise refuses the token.
        """
        deadline_s = self._context.clock.monotonic_s() + timeout_s
        rejection = await self.granted_fences.check(fence, timeout_s)
        if not isinstance(rejection, InvalidFence):
            return rejection
        if rejection.is_stale:
            lowest = FencingToken(fence.lock, max(rejection.lowest_usable, fence.number + 1))
            refusal = await self.granted_fences.shut_out(key, lowest, deadline_s)
            return None if may_be_retry and isinstance(refusal, Conflict) else refusal
        if fence.number < rejection.highest:
            remaining_s = deadline_s - self._context.clock.monotonic_s()
            found = await self.read(ReadRequest(key, Level.STRONG, self._topology().majority, remaining_s))
            if isinstance(found, ReadOk) and (seen := highest_fence_seen(found.record, fence)) > fence.number:
                conflict = Conflict(live_version(found.record), found.acks, found.replicas, fence=seen)
                return None if may_be_retry else conflict
        return rejection


def _puts_of(operations: Sequence[tuple[bytes, Any]], now_ms: int) -> list[tuple[bytes, PutChange]]:
    return [
        (
            key,
            PutChange(
                put.action.value,
                put.action.content_type,
                put.condition,
                now_ms + put.ttl_ms if put.ttl_ms and not put.deletes else 0,
                now_ms,
                put.fence,
                put.queue_ticket,
                False,
                put.request_id,
            ),
        )
        for key, put in operations
    ]
