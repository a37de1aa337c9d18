"""The coordinator: carries out one request of an application, whichever node it came to.

    strong read     ask a majority, settle if they differ            digest_reads.py, protocol/reader.py
      with a fence  let the primary settle it, marked with the fence
    strong write    let the key's primary propose it                 primary.py; forwarding.py where that is not here
      with a fence  first see that its lock has granted it           granted_fences.py
    weak, eventual  one round of reads, or of accepts                protocol/reader.py, weak_writing.py

What happens to a request whose client has gone: it goes on. The conversation belongs to the sweeper, not to the
task that awaits it; cancelling that task cancels nothing that was sent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import cast

from msgspec.structs import replace

from kvstore.cluster.coordination.driver import OnOutcome, ProtocolContext, ProtocolDriver
from kvstore.cluster.coordination.expiry import is_doubtful, is_expired, settle
from kvstore.cluster.coordination.granted_fences import GrantedFences
from kvstore.cluster.coordination.reading.digest_reads import DigestReads
from kvstore.cluster.coordination.reading.read_repair import ReadRepair
from kvstore.cluster.coordination.writing.batch import ChangeBatch, batch_of_one, tell_alone
from kvstore.cluster.coordination.writing.forwarding import ForwardedWrites
from kvstore.cluster.coordination.writing.primary import Primary
from kvstore.cluster.coordination.writing.weak_writes import WeakWriter
from kvstore.cluster.membership.health import HealthFlag, NodeHealth
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import PutChange, highest_fence_seen
from kvstore.cluster.model.consistency import Level, adjusted_quorum_size
from kvstore.cluster.model.intents import intent_of, txn_record_of
from kvstore.cluster.model.requests import (
    Conflict,
    FencedReadOutcome,
    FencingToken,
    InvalidFence,
    NodeOverloaded,
    NoDiskSpace,
    ReadOk,
    ReadOutcome,
    ReadRequest,
    ReplicasUnavailable,
    TimedOut,
    Unknown,
    WriteOutcome,
    WriteOutcomes,
    WriteRequest,
)
from kvstore.cluster.protocol.disk_full import change_needs_disk_space
from kvstore.cluster.protocol.messages import Change, ChangeOutcome, ReadBackResult
from kvstore.cluster.protocol.reader import Agreed, NeedsReadBack, NewestRecord, StrongRead, WeakRead
from kvstore.cluster.replica.replica import Replica
from kvstore.cluster.runtime import tasks
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.storage.ballot import NONE
from kvstore.storage.keyspace import partition_of
from kvstore.storage.record import INTENT_TYPE, Record, is_intent

BATCHED_VALUE_BYTES_MAX = 16 * 1024
"""A larger value is forwarded by itself, so that the others do not wait for its bytes."""
SETTLE_S = 5.0
VERDICT_LOOKUP_S = 0.25
"""How long a weak read waits for the verdict of a transaction whose intent it has found."""


class Coordinator:
    """Reads and writes of single keys; listings are in reading/listing.py."""

    def __init__(
        self,
        context: ProtocolContext,
        replica: Replica,
        fitness: NodeHealth,
        topology: Callable[[], Topology],
        own_id: int,
        weak_writer: WeakWriter,
        primary: Primary,
    ) -> None:
        self._context = context
        self._replica = replica
        self._fitness = fitness
        self._topology = topology
        self._own_id = own_id
        self._is_readable = context.peer_health.is_readable
        self._weak_writer = weak_writer
        self._primary = primary
        self._turn = 0
        self._digest_reads = DigestReads(context)
        self._granted = GrantedFences(self.read, lambda: topology().majority)
        self._settling: set[bytes] = set()
        self.forwarded = 0
        """Changes of which another node was the primary."""

    # -- writes ------------------------------------------------------------------------------------------------------

    async def write(self, request: WriteRequest) -> WriteOutcome:
        """Writes or deletes a key as the request's level demands."""
        began_s = self._context.clock.monotonic_s()
        left_s = request.timeout_s
        if request.fence is not None:
            refusal: WriteOutcome | None = self._why_not_here(request)
            refusal = refusal or await self.check_fence(request.fence, request.key, left_s)
            # The key refuses a stale fence too, unless its log shows that an earlier attempt was applied.
            if refusal is not None and not (request.request_id is not None and isinstance(refusal, Conflict)):
                return refusal
            left_s -= self._context.clock.monotonic_s() - began_s
        outcome: asyncio.Future[WriteOutcome] = asyncio.get_running_loop().create_future()
        self.begin_writes((request,), left_s, partial(tell_alone, partial(tasks.set_result_once, outcome)))
        return await outcome

    def begin_write(self, request: WriteRequest, on_outcome: Callable[[WriteOutcome], None]) -> None:
        """The same for a write without a fence; on_outcome is called once, maybe before this returns."""
        self.begin_writes((request,), request.timeout_s, partial(tell_alone, on_outcome))

    def begin_writes(
        self, requests: Sequence[WriteRequest], timeout_s: float, on_outcomes: Callable[[WriteOutcomes], None]
    ) -> None:
        """Writes of different keys, without fences, of one level, that need as many replicas and have this time.

        on_outcomes is told of those that have ended, until each was told of once; maybe before this returns.
        """
        context = self._context
        first = requests[0]
        places = range(len(requests))
        now_ms = context.ballots.now_ms()
        deadline_s = context.clock.monotonic_s() + timeout_s
        puts = [(request.key, _put_of(request, now_ms)) for request in requests]
        batch = ChangeBatch(puts, first.needed, deadline_s, on_outcomes)
        to_begin = cast(Sequence[int], places)
        if self._fitness.flags:
            refusals = {at: refusal for at in places if (refusal := self._why_not_here(requests[at])) is not None}
            to_begin = [at for at in places if at not in refusals]
            if refusals:
                call_safely(on_outcomes, list(refusals.items()))
        if first.level is Level.STRONG:
            self.submit(batch, to_begin)
        else:
            self._weak_writer.submit(batch, to_begin, first.level)

    def _why_not_here(self, request: WriteRequest) -> NoDiskSpace | ReplicasUnavailable | None:
        return self.check_writable(request.needed, needs_room=request.value is not None)

    def check_writable(self, needed: int, *, needs_room: bool) -> NoDiskSpace | ReplicasUnavailable | None:
        """What a client is told whose write must not begin at this node, while others may take it."""
        is_stuck = bool(self._fitness.flags & HealthFlag.STUCK)
        why = self._fitness.reason_for
        if (needs_room or is_stuck) and (reason := why(HealthFlag.READ_ONLY)) is not None:
            return NoDiskSpace(reason)
        if (reason := why(HealthFlag.STUCK) or why(HealthFlag.BAD_CLOCK)) is not None:
            return ReplicasUnavailable(needed, 0, (), reason)
        return None

    def submit_one(self, key: bytes, change: Change, needed: int, deadline_s: float, on_outcome: OnOutcome) -> None:
        """Lets the primary of the key propose the change; on_outcome follows exactly once, by the deadline."""
        self.submit(batch_of_one(key, change, needed, deadline_s, on_outcome))

    def submit(self, batch: ChangeBatch, places: Sequence[int] = (0,), refused_by: tuple[int, ...] = ()) -> None:
        """The same for the changes at these places. refused_by: the nodes that surely did not take them."""
        changes = batch.changes
        topology = self._topology()
        if len(places) == 1:
            key, change = changes[places[0]]
            kind = topology.replicas_of(key), change_needs_disk_space(key, change)
            self._hand_over(self._primary_for(kind, batch.needed, refused_by), batch, places, refused_by)
            return
        primaries: dict[tuple[tuple[int, ...], bool], int | ReplicasUnavailable] = {}
        places_of: dict[int | ReplicasUnavailable, list[int]] = {}
        for place, node_ids in zip(places, topology.replicas_of_each([changes[at][0] for at in places]), strict=True):
            key, change = changes[place]
            kind = node_ids, change_needs_disk_space(key, change)
            if (primary := primaries.get(kind)) is None:
                primary = primaries[kind] = self._primary_for(kind, batch.needed, refused_by)
            if type(change) is PutChange and change.value is not None and len(change.value) > BATCHED_VALUE_BYTES_MAX:
                self._hand_over(primary, batch, (place,), refused_by)
            else:
                places_of.setdefault(primary, []).append(place)
        for primary, together in places_of.items():
            self._hand_over(primary, batch, together, refused_by)

    def _primary_for(
        self, kind: tuple[tuple[int, ...], bool], needed: int, refused_by: tuple[int, ...]
    ) -> int | ReplicasUnavailable:
        """Who is to propose a change of a key with these replicas, by whether it needs room on their disks; or why
        nobody is: too few of them seem able to take it."""
        alive = self._context.peer_health.writable(*kind)
        willing = [node_id for node_id in alive if node_id not in refused_by] if refused_by else alive
        if willing and (len(alive) >= needed or len(alive) == len(kind[0])):  # N may have fallen since it was asked
            return willing[0]
        return ReplicasUnavailable(needed, len(willing), self._topology().names(willing))

    def _hand_over(
        self, primary: int | ReplicasUnavailable, batch: ChangeBatch, places: Sequence[int], refused_by: tuple[int, ...]
    ) -> None:
        if primary == self._own_id:
            self._primary.submit(batch, places)
        elif isinstance(primary, ReplicasUnavailable):
            call_safely(batch.on_outcomes, [(place, primary) for place in places])
        else:
            self.forwarded += 0 if refused_by else len(places)
            ForwardedWrites(self._context, batch, places, self.submit).send(primary, refused_by)

    # -- reads -------------------------------------------------------------------------------------------------------

    async def read(self, request: ReadRequest) -> ReadOutcome:
        """Reads a key as the request's level demands; its fence is for read_fenced()."""
        outcome: asyncio.Future[ReadOutcome] = asyncio.get_running_loop().create_future()
        self.begin_read(request, partial(tasks.set_result_once, outcome))
        return await outcome

    def begin_read(self, request: ReadRequest, on_outcome: Callable[[ReadOutcome], None]) -> None:
        """The same; on_outcome is called once, maybe before this returns."""
        topology = self._topology()
        partition = partition_of(request.key, topology.partitions)
        node_ids = topology.replica_ids[partition]
        own = self._own_id
        votes = len if topology.change is None else topology.votes[partition]
        if request.needed > topology.n or (request.level is Level.STRONG and request.needed < topology.majority):
            request = replace(request, needed=adjusted_quorum_size(request.level, topology.n, request.needed))
        may_be_alone = request.level is not Level.STRONG and request.needed == 1
        if may_be_alone and own in node_ids and votes((own,)) and self._is_readable(own):
            state = self._replica.peek_committed(request.key)
            if state is not None:
                self.end_weak_read(
                    request, state.record, (topology.by_node_id[own].name,), request.timeout_s, on_outcome
                )
                return
        alive = self._nearest_first(node_ids)
        if votes(alive) < request.needed:
            on_outcome(ReplicasUnavailable(request.needed, votes(alive), topology.names(alive)))
            return
        if votes is not len:  # first those who count in both sets, last those who may not have the key yet
            sets = topology.replica_sets[partition]
            alive = tuple(sorted(alive, key=lambda node_id: [node_id not in one for one in sets]))
        reading = _Reading(self, topology, request, node_ids, alive, on_outcome)
        are_two_enough = request.needed == topology.majority == 2 and len(alive) > 1 and votes(alive[:2]) >= 2
        if request.level is Level.STRONG and are_two_enough and alive[0] == own:
            state = self._replica.peek_readable(request.key)
            if state is not None and not is_doubtful(self._context, state.record):
                self._digest_reads.add(alive[1], request.key, state.record, reading, topology.epoch)
                return
        reading.start()

    async def read_fenced(self, request: ReadRequest, fence: FencingToken) -> FencedReadOutcome:
        """Reads a key at the strong level, once it remembers the fence: from then on no earlier holder writes there."""
        deadline_s = self._context.clock.monotonic_s() + request.timeout_s
        refusal = await self.check_fence(fence, request.key, request.timeout_s)
        if refusal is not None:
            return refusal
        change = settle(self._context, fence)
        settled: asyncio.Future[ChangeOutcome] = asyncio.get_running_loop().create_future()
        set_settled = partial(tasks.set_result_once, settled)
        self.submit_one(request.key, change, request.needed, deadline_s, set_settled)
        outcome = await settled
        if isinstance(outcome, ReadBackResult):
            names = outcome.replicas
            record = outcome.record
            if record is not None:
                self._context.ballots.absorb(record.ballot)
            return change.conflict(record, names) or ReadOk(record, len(names), names)
        if isinstance(outcome, ReplicasUnavailable | NodeOverloaded):
            return outcome
        heard = outcome.replicas if isinstance(outcome, Unknown) else ()
        return TimedOut(request.needed, len(heard), heard)

    async def check_fence(
        self, fence: FencingToken, key: bytes, timeout_s: float
    ) -> Conflict | InvalidFence | ReplicasUnavailable | NodeOverloaded | None:
        """Why the key must not be asked under this fence; None when it may be, and then it has the last word.

        A number that is too low for the key is called so, whether its lock granted it or somebody made it up.
        """
        refusal = await self._granted.check(fence, timeout_s)
        if isinstance(refusal, InvalidFence) and fence.number < refusal.highest:
            found = await self.read(ReadRequest(key, Level.STRONG, self._topology().majority, timeout_s))
            if isinstance(found, ReadOk) and (seen := highest_fence_seen(found.record, fence)) > fence.number:
                there = found.record if found.record is not None and found.record.value is not None else None
                version = there.version if there is not None else None
                return Conflict(version, found.acks, found.replicas, fence=seen)
        return refusal

    def end_weak_read(
        self,
        request: ReadRequest,
        record: Record | None,
        replicas: tuple[str, ...],
        left_s: float,
        on_outcome: Callable[[ReadOutcome], None],
    ) -> None:
        """Respond to a weak or eventual read, within `left_s` seconds, with the newest record of these replicas.

        A transaction responds before it resolves its intents. So a read that finds an intent looks up the verdict, and
        returns the new value if the transaction has committed. If the verdict is out of reach, it returns the old one.
        """
        if record is None or not (record.expires_at_ms or record.content_type == INTENT_TYPE):
            on_outcome(ReadOk(record, len(replicas), replicas))
            return
        if (intent := intent_of(record)) is None or intent.after is None:
            on_outcome(ReadOk(self.shown(request.key, record), len(replicas), replicas))
            return

        def looked_up(found: ReadOutcome) -> None:
            verdict = txn_record_of(found.record).outcome if isinstance(found, ReadOk) else None
            committed = NONE if verdict is None else verdict.version_of(intent.attempt, request.key)
            shown = self.shown(request.key, record, is_committed=committed == intent.version)
            on_outcome(ReadOk(shown, len(replicas), replicas))

        timeout_s = min(VERDICT_LOOKUP_S, left_s / 2)
        self.begin_read(
            ReadRequest(intent.attempt.record_key, Level.STRONG, self._topology().majority, timeout_s), looked_up
        )

    def shown(self, key: bytes, record: Record | None, *, is_committed: bool = False) -> Record | None:
        """Return what a weak read shows of a record: no expired value, and an intent's new value only if committed."""
        if (intent := intent_of(record)) is not None:
            record = intent.after if is_committed else intent.before
            self._have_settled(key)
        return record.as_tombstone() if record and is_expired(self._context, record) else record

    def _have_settled(self, key: bytes) -> None:
        """An intent that was left would else hide its value from weak reads until a strong one comes."""
        if key not in self._settling:
            self._settling.add(key)
            majority = self._topology().majority
            deadline_s = self._context.clock.monotonic_s() + SETTLE_S
            self.submit_one(key, settle(self._context), majority, deadline_s, lambda _: self._settling.discard(key))

    def _nearest_first(self, node_ids: tuple[int, ...]) -> tuple[int, ...]:
        """The live replicas: this node first if it is one, the others in turn, so that they share the reading."""
        own = self._own_id
        is_readable = self._is_readable
        others = [node_id for node_id in node_ids if node_id != own and is_readable(node_id)]
        if len(others) > 1:
            self._turn += 1
            cut = self._turn % len(others)
            others = others[cut:] + others[:cut]
        return (own, *others) if own in node_ids and is_readable(own) else tuple(others)


class _Reading:
    """One read on its way."""

    __slots__ = ("_alive", "_coordinator", "_node_ids", "_on_outcome", "_read", "_request", "_topology", "deadline_s")

    def __init__(
        self,
        coordinator: Coordinator,
        topology: Topology,
        request: ReadRequest,
        node_ids: tuple[int, ...],
        alive: tuple[int, ...],
        on_outcome: Callable[[ReadOutcome], None],
    ) -> None:
        self._coordinator = coordinator
        self._topology = topology
        self._request = request
        self._node_ids = node_ids
        self._on_outcome = on_outcome
        self.deadline_s = coordinator._context.clock.monotonic_s() + request.timeout_s
        self._alive = alive

    def agreed(self, record: Record | None, other: int) -> None:
        """This node and another, a majority, hold the same: that is the answer."""
        coordinator = self._coordinator
        if record is not None:
            coordinator._context.ballots.absorb(record.ballot)
        call_safely(self._on_outcome, ReadOk(record, 2, self._topology.names((coordinator._own_id, other))))

    def start(self) -> None:
        """Begins a conversation of its own."""
        coordinator = self._coordinator
        topology = self._topology
        request = self._request
        alive = self._alive
        context = coordinator._context
        key = request.key
        needed = request.needed
        votes = topology.votes_of(request.key)
        first = alive[:needed]
        while votes(first) < needed:
            first = alive[: len(first) + 1]
        self._read: StrongRead | WeakRead
        if request.level is Level.STRONG:
            self._read = StrongRead(key, majority=topology.majority, needed=needed, first=first, votes=votes)
        else:
            at_once = alive if request.level is Level.EVENTUAL and coordinator._own_id not in alive else first
            self._read = WeakRead(key, needed=needed, first=at_once, votes=votes)
        ProtocolDriver(
            context, key, self._read.run(), self._node_ids, self.deadline_s, self._ended, self._expired, topology
        ).start()

    def _ended(self, end: Agreed | NewestRecord | NeedsReadBack) -> None:
        context = self._coordinator._context
        if isinstance(end, NeedsReadBack) or (isinstance(end, Agreed) and is_doubtful(context, end.record)):
            change = settle(context)
            majority = self._topology.majority
            context.submit(self._request.key, change, majority, self.deadline_s, self._settled)
            return
        names = self._topology.names(end.node_ids)
        if end.record is not None:  # whoever read it here and writes here next means to replace it
            context.ballots.absorb(end.record.ballot)
        if isinstance(end, NewestRecord):
            left_s = self.deadline_s - context.clock.monotonic_s()
            call_safely(self._coordinator.end_weak_read, self._request, end.record, names, left_s, self._on_outcome)
        else:
            call_safely(self._on_outcome, ReadOk(end.record, len(names), names))
        ReadRepair(context, self._topology, self._request.key).begin(end.record, self._read.held)

    def _settled(self, outcome: ChangeOutcome) -> None:
        """What the primary made of it; a read that met trouble may simply begin anew."""
        if isinstance(outcome, ReadBackResult) and not is_intent(
            outcome.record
        ):  # an older primary does not wait for one
            names = tuple(sorted({*outcome.replicas, *self._topology.names(self._read.held)}))
            call_safely(self._on_outcome, ReadOk(outcome.record, len(names), names))
        elif isinstance(outcome, ReplicasUnavailable | NodeOverloaded):
            call_safely(self._on_outcome, outcome)
        else:
            self._expired()

    def _expired(self) -> None:
        heard = self._topology.names(self._read.held)
        call_safely(self._on_outcome, TimedOut(self._request.needed, len(heard), heard))


def _put_of(request: WriteRequest, now_ms: int) -> PutChange:
    moment_ms = request.expires_at_ms(now_ms)
    return PutChange(
        request.value,
        request.content_type,
        request.condition,
        moment_ms,
        now_ms,
        request.fence,
        request.queue_ticket,
        False,
        request.request_id,
    )
