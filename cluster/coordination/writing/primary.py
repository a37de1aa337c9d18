"""The primary: the one proposer of a key's strong writes, while everybody agrees on who it is.

Strong writes of a key queue here instead of duelling. Only speed depends on it: two nodes that both believe to be
the primary are two proposers, and CASPaxos is safe with any number of them. One attempt at a time per key: a prepared
ballot shared by two would be one ballot used twice.

All that begins in one turn of the loop goes out together (rounds.py):

    a ballot is prepared, and the change applies ....... an accept round
    none is, the change is a plain put:
        nobody else seems to be there (company.py) ..... an accept round under a fresh ballot
        others may be .................................. a prepare round, and then an accept round
    none is, and this node's replica knows the key ..... a prepare round that compares the replicas, and then as above
    all else, and what a round has left ................ a conversation of its own (protocol/proposer.py)

A plain put does not depend on what is there, so nobody has to be asked for that. But of an accept that is refused, as
others were at the key, nobody can say what becomes of it, while a prepare that is refused has changed nothing. So where
others may be at work, they are asked first.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from typing import cast

import structlog

from kvstore.cluster.coordination.driver import ProtocolContext, ProtocolDriver
from kvstore.cluster.coordination.writing.batch import ChangeBatch, PendingWrite, tell
from kvstore.cluster.coordination.writing.cas_queue import Contests, contestant_in
from kvstore.cluster.coordination.writing.coalescing import (
    RESERVED_BALLOTS,
    coalesce_puts,
    folded,
    logged_run,
    take_refused,
)
from kvstore.cluster.coordination.writing.contention import ContentionTracker
from kvstore.cluster.coordination.writing.intent_waiters import IntentWaitQueues
from kvstore.cluster.coordination.writing.key_queue import KeyQueue
from kvstore.cluster.coordination.writing.rounds import Turn, messages_of, votes_of
from kvstore.cluster.coordination.writing.strong_rounds import AcceptRound, ComparingPrepareRound, PrepareRound
from kvstore.cluster.coordination.writing.unprepared import UnpreparedPuts
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import (
    READ_BACK,
    Compute,
    ComputeResult,
    Merge,
    PutChange,
    ReadBack,
    is_plain_put,
    is_unconditional_put,
)
from kvstore.cluster.model.intents import ResolveIntent, WriteIntent, blocks_other_writes
from kvstore.cluster.model.operations import AtomicOperation, OperationResult
from kvstore.cluster.model.requests import Conflict, NodeOverloaded, ReplicasUnavailable, Unknown, WriteOk
from kvstore.cluster.protocol import retries
from kvstore.cluster.protocol.extra_replication import ExtraReplication
from kvstore.cluster.protocol.fast_path import accept_after_promises, fast_path_accept
from kvstore.cluster.protocol.messages import Accept, Change, ChangeOutcome, Prepare, PrepareMany, ReadBackResult
from kvstore.cluster.protocol.prepared import PreparedBallot, PreparedBallots
from kvstore.cluster.protocol.proposer import ChangeRejected, Chosen, Proposer, Uncertain
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.storage.ballot import NONE, unix_ms_of
from kvstore.storage.keyspace import partition_of
from kvstore.storage.record import Record, ReplicaState, is_intent

FROM_THE_FUTURE = "the time in its idempotency key is ahead of this node's clock"
PREPARES_MAX = 512
"""Keys of one prepare round: each is loaded from disk if need be before the reply to all of them."""
log = structlog.get_logger()


class Primary:
    """Proposes changes, key by key."""

    def __init__(
        self,
        context: ProtocolContext,
        prepared: PreparedBallots,
        topology: Callable[[], Topology],
        company: ContentionTracker,
        *,
        clock_offset_max_s: float,
        unprepared: UnpreparedPuts,
        floor_of: Callable[[bytes], int],
        known_state: Callable[[bytes], ReplicaState | None],
    ) -> None:
        """floor_of(key) returns the ballot up to which tombstones of the key's partition may have been purged.

        known_state(key) returns the key's state in this node's replica, or None if that needs a disk read.
        """
        self._known_state = known_state
        self._topology = topology
        self.unprepared = unprepared
        self._floor_of = floor_of
        self.context = context
        self.prepared = prepared
        self.contention = company
        self._clock_offset_max_ms = int(clock_offset_max_s * 1000)
        self._now_s = context.clock.monotonic_s
        self.queues: dict[bytes, KeyQueue | None] = {}
        """Of the keys at which somebody has the turn; None where nobody has waited for his."""
        self._tick_batch = Turn(context, topology, self._propose, in_any_order=True)
        self._contests = Contests(context, partial(self.submit, is_called=True))
        self.intent_waiters = IntentWaitQueues(context, self._put_first)
        self.rejected = 0
        """Changes that found the queue of their key too long."""
        self.may_begin: Callable[[PendingWrite], bool] | None = None
        """Set while primaries change (succession.py), and then asked about each write whose turn it is."""
        self.resume = self._tick_batch.add

    def submit(self, batch: ChangeBatch, places: Sequence[int] = (0,), *, is_called: bool = False) -> None:
        """Proposes the changes at these places, each once those before it on its key have ended.

        Each has its outcome exactly once, by the deadline. is_called: it is this one's turn among those that compare
        and set the key; see contests.py.
        """
        if not is_called and len(places) == 1 and not self._admit((batch, places[0])):
            return
        if len(places) == 1 and not is_called and (change := contestant_in(batch.changes[places[0]][1])) is not None:
            self._contests.begin((batch, places[0]), change)
            return
        queues = self.queues
        for place in places:
            key = batch.changes[place][0]
            if key in queues:
                self._wait(key, (batch, place))
            else:
                queues[key] = None
                self._tick_batch.add((batch, place))

    def _admit(self, write: PendingWrite) -> bool:
        """Register the attempt of a retry-safe write, which always comes alone. Return False if it was refused."""
        key, change = write[0].changes[write[1]]
        request = retries.request_id_of(change)
        if request is None or self.unprepared.admit(key, change, request, self._topology()):
            return True
        tell(write, ReplicasUnavailable(write[0].needed, 0, (), FROM_THE_FUTURE))
        return False

    def _may_use(self, key: bytes, ballot: int, topology: Topology, change: object) -> bool:
        """Return True if the change may be proposed under this ballot without a full Paxos run."""
        if (request := retries.request_id_of(change)) is None:
            return True
        is_above_floor = request.created_ms > unix_ms_of(self._floor_of(key))
        return is_above_floor and ballot > self.unprepared.lower_bound(key, change, topology)

    def _may_skip_prepare(self, key: bytes, change: object, ballot: int, topology: Topology) -> bool:
        if not (is_unconditional_put(change) and self._is_alone(key, topology)):
            return False
        if (request := retries.request_id_of(change)) is None:
            return True
        is_owner = self._may_use(key, NONE + 1, topology, change)
        return is_owner and self.unprepared.may_skip_prepare(request, ballot, self.prepared.own_state(key))

    def _wait(self, key: bytes, write: PendingWrite) -> None:
        queue = self.queues[key]
        if queue is None:
            queue = self.queues[key] = KeyQueue()
        wait_s = queue.excessive_wait_s(self._now_s(), write[0].deadline_s)
        if wait_s and not blocks_other_writes(write[0].changes[write[1]][1]):
            self.rejected += 1
            tell(write, NodeOverloaded(wait_s))
        else:
            queue.join(write)
            if len(queue.waiting) == 1:
                self.context.deadlines.add(queue)

    def _put_first(self, key: bytes, writes: list[PendingWrite]) -> None:
        """These have had their turn in vain."""
        is_free = key not in self.queues
        queue = self.queues[key] = self.queues.get(key) or KeyQueue()
        queue.put_first(writes)
        self.context.deadlines.add(queue)
        if is_free:
            self.release(key)

    def release(self, key: bytes) -> None:
        """The change of this key is decided: the one that waits longest begins."""
        queue = self.queues[key]
        if queue is not None and queue.waiting:
            queue.begin_proposal(self._now_s())
            self._tick_batch.add(queue.waiting.popleft())
            return
        del self.queues[key]
        if queue is not None:
            self.context.deadlines.discard(queue)

    # -- what goes together ------------------------------------------------------------------------------------------

    def _propose(self, writes: list[PendingWrite], alive: list[int], topology: Topology) -> None:
        """Begins these, which have the same replicas."""
        accepts: list[Accept] = []
        accepted: list[PendingWrite] = []
        first_accepts: list[Accept] = []
        first_accepted: list[PendingWrite] = []
        prepares: list[Prepare] = []
        prepared_for: list[PendingWrite] = []
        comparing: list[Prepare] = []
        compared_for: list[PendingWrite] = []
        next_ballots = iter(self.context.ballots.next_ballots(len(writes)))
        expired_up_to = self.prepared.expired_up_to()
        there = votes_of(writes, topology)(alive)
        if there < topology.n:
            self.contention.note_other_proposer()
        for write in self._beginning(writes):
            batch, place = write
            key, change = batch.changes[place]
            if there < batch.needed:
                self.end(write, ReplicasUnavailable(batch.needed, there, topology.names(alive)))
                continue
            prepared = self.prepared.take(key, expired_up_to)
            queue = self.queues[key]
            going = write
            accept = None
            ballot = next(next_ballots)
            if prepared is None or not self._may_use(key, prepared.ballot, topology, change):
                prepared = None
            elif queue is not None and queue.waiting:
                going, accept = self._accept_with_others(write, prepared, queue, topology)
            else:
                accept = self._accept(key, change, prepared, ballot)
            if queue is not None:
                queue.behind = len(queue.waiting)
            if accept is not None:
                accepts.append(accept)
                accepted.append(going)
            elif self._may_skip_prepare(key, change, ballot, topology):
                first_accepts.append(
                    accept_after_promises(key, cast(PutChange, change), ballot, self.context.ballots.next_ballot())
                )
                first_accepted.append(write)
            elif is_plain_put(change):
                prepares.append(Prepare(key, ballot))
                prepared_for.append(write)
            elif prepared is None and self._may_share_prepare(key, change):
                comparing.append(Prepare(key, ballot))
                compared_for.append(write)
            else:
                call_safely(self.run_full_paxos, write, topology)
        self.send(accepts, accepted, alive, topology)
        self.send(first_accepts, first_accepted, alive, topology)  # apart: these may have to be read from disk first
        self._prepare(prepares, prepared_for, alive, topology, compares=False)
        self._prepare(comparing, compared_for, alive, topology, compares=True)

    def _prepare(
        self,
        prepares: list[Prepare],
        writes: list[PendingWrite],
        alive: list[int],
        topology: Topology,
        *,
        compares: bool,
    ) -> None:
        kind = ComparingPrepareRound if compares else PrepareRound
        for first in range(0, len(prepares), PREPARES_MAX):
            some = slice(first, first + PREPARES_MAX)
            request = PrepareMany(prepares[some], wants_summaries=compares)
            call_safely(kind(self, alive, topology, topology.majority, request, writes[some]).begin)

    def _may_share_prepare(self, key: bytes, change: Change | Compute) -> bool:
        """Return True if a ComparingPrepareRound is likely to succeed, and its ballot is high enough for the change."""
        if (state := self._known_state(key)) is None or type(change) is Merge or is_unconditional_put(change):
            return False
        if type(change) is ReadBack:  # Readers settle a key because its replicas differ.
            return change == READ_BACK and state.record is None
        return state.record is None or state.record.fences is None

    def go_on_prepared(
        self, write: PendingWrite, prepared: PreparedBallot, node_ids: tuple[int, ...], topology: Topology
    ) -> Accept | None:
        """Continue a write whose ballot these replicas have just promised. Return its accept, if it has one yet."""
        key, change = write[0].changes[write[1]]
        if change == READ_BACK and prepared.base is None:
            self.prepared.put(key, *prepared)
            self.decided(write, topology, ChangeRejected(None, node_ids))
            return None
        if not self._may_use(key, prepared.ballot, topology, change):
            self.run_full_paxos(write, topology)
            return None
        accept = self._accept(key, change, prepared, self.context.ballots.next_ballot())
        if accept is None:
            self.run_full_paxos(write, topology, just_promised=node_ids)
        return accept

    def _beginning(self, writes: list[PendingWrite]) -> list[PendingWrite]:
        """Those that wait neither for another primary nor for a transaction."""
        if self.may_begin is not None:
            writes = list(filter(self.may_begin, writes))
        return [write for write in writes if not self._stands_in_line(write)] if self.intent_waiters.by_key else writes

    def _stands_in_line(self, write: PendingWrite) -> bool:
        if is_taken := self.intent_waiters.take(write):
            self.release(write[0].changes[write[1]][0])
        return is_taken

    def _is_alone(self, key: bytes, topology: Topology) -> bool:
        return self.contention.is_uncontended(partition_of(key, topology.partitions), self.prepared.own_state(key))

    def _accept(
        self, key: bytes, change: Change | Compute, prepared: PreparedBallot, next_ballot: int
    ) -> Accept | None:
        """What is sent where nothing stands in the way of a prepared ballot; if something does, it stays prepared."""
        accept = None
        try:
            accept = fast_path_accept(key, change, prepared, next_ballot)
        except Exception:  # of somebody's function (Compute): its own conversation has a deadline
            log.exception("a change failed")
        if accept is None:
            self.prepared.put(key, *prepared)
        return accept

    def _accept_with_others(
        self, write: PendingWrite, prepared: PreparedBallot, queue: KeyQueue, topology: Topology
    ) -> tuple[PendingWrite, Accept | None]:
        """The same at a key where others wait: those that can go along do."""
        next_ballot = self.context.ballots.next_ballot(reserved=RESERVED_BALLOTS)
        key, change = write[0].changes[write[1]]
        is_logged = retries.request_id_of(change) is not None
        is_live = prepared.base is not None and not prepared.base.is_expired(self.context.ballots.now_ms())
        if is_live and (is_logged or type(change) is AtomicOperation):
            some = [write, *islice(queue.waiting, RESERVED_BALLOTS if prepared.ballot == queue.roomy else 0)]
            now_s = self._now_s()
            again = partial(self._put_first, key)
            if is_logged:
                may_use_ballot = partial(self._may_use, key, prepared.ballot, topology)
                fold = logged_run(some, prepared, topology.majority, now_s, may_use_ballot, again)
            else:
                fold = folded(some, prepared, topology.majority, now_s, again)
            if fold:
                write, record, count = fold
                for _ in range(count - 1):
                    queue.waiting.popleft()
                queue.served = count
                queue.roomy = next_ballot
                return write, Accept(key, record, next_ballot)
        if prepared.ballot == queue.roomy:
            count = len(queue.waiting)
            write = coalesce_puts(write, queue.waiting, topology.majority, self._now_s())
            queue.served += count - len(queue.waiting)
        batch, place = write
        accept = self._accept(*batch.changes[place], prepared, next_ballot)
        if accept is not None:
            queue.roomy = next_ballot
        return write, accept

    def send(self, accepts: list[Accept], writes: list[PendingWrite], asked: Sequence[int], topology: Topology) -> None:
        """Asks these replicas to take the accepts of these writes."""
        for request, some in messages_of(accepts, writes):
            call_safely(AcceptRound(self, asked, topology, topology.majority, request, some).begin)

    # -- one by one --------------------------------------------------------------------------------------------------

    def run_full_paxos(
        self, write: PendingWrite, topology: Topology, begun: Accept | None = None, just_promised: tuple[int, ...] = ()
    ) -> None:
        """Run the full protocol for one write.

        begun: the accept that was sent already. just_promised: see Proposer.run.
        """
        batch, place = write
        key, change = batch.changes[place]
        queue = self.queues[key]
        if begun is None and not just_promised and queue is not None:
            queue.behind = len(queue.waiting)
        votes = topology.votes_of(key)
        if retries.request_id_of(change) is not None:
            votes = retries.count_only_with_request_logs(votes, self.context.peer_health.keeps_request_logs)
        proposer = Proposer(
            key,
            change,
            majority=topology.majority,
            new_ballot=self.context.ballots.next_ballot,
            prepared=self.prepared,
            now_ms=self.context.ballots.now_ms,
            clock_offset_max_ms=self._clock_offset_max_ms,
            votes=votes,
            above=self.unprepared.lower_bound(key, change, topology),
            watermark=partial(self._floor_of, key),
        )
        steps = proposer.run(just_promised) if begun is None else proposer.resume(begun)
        decided = partial(self.decided, write, topology)
        undecided = partial(self._undecided, write, proposer)
        node_ids = topology.replicas_of(key)
        ProtocolDriver(
            self.context, key, steps, node_ids, batch.deadline_s, decided, undecided, topology, votes
        ).start()

    def decided(self, write: PendingWrite, topology: Topology, end: Chosen | ChangeRejected | Uncertain) -> None:
        """What became of it."""
        batch, place = write
        key, change = batch.changes[place]
        names = topology.names(end.node_ids)
        if isinstance(end, Uncertain):
            self.end(write, Unknown(batch.needed, len(names), names, end.version or None, end.is_id_reused))
            return
        self._refuse_behind(key, end.record, names)
        self.intent_waiters.settled(key, change, end.record, is_new=isinstance(end, Chosen))
        request = retries.request_id_of(change)
        logged = request and retries.logged_outcome(end.record, request, names)
        if isinstance(end, ChangeRejected) and not logged and not batch.is_folded and self._stands_in_line(write):
            return
        # A refusal waits for no more replicas than it takes; what a reader's fence marked is no refusal.
        is_done = isinstance(end, Chosen) or (isinstance(change, ReadBack) and change.has_reader_fence(end.record))
        is_done = is_done or isinstance(logged, WriteOk | OperationResult)
        is_short = topology.votes_of(key)(end.node_ids) < batch.needed
        if is_short and end.record is not None and (is_done or isinstance(change, ResolveIntent)):
            self.release(key)
            self._spread(write, topology, end.record, end)
        else:
            self.end(write, logged or _outcome_of(change, end, names))

    def _undecided(self, write: PendingWrite, proposer: Proposer) -> None:
        """The deadline came first."""
        needed = write[0].needed
        if proposer.sent is None and not proposer.may_be_applied:
            self.end(write, ReplicasUnavailable(needed, proposer.promised, ()))
        else:
            self.end(write, Unknown(needed, proposer.accepted, (), proposer.sent))

    def end(self, write: PendingWrite, outcome: ChangeOutcome | ComputeResult) -> None:
        """It is decided, or surely not applied, or its time is up."""
        batch, place = write
        self.release(batch.changes[place][0])
        tell(write, outcome)

    def _refuse_behind(self, key: bytes, settled: Record | None, names: tuple[str, ...]) -> None:
        """This is on these replicas, a majority: whoever waited for it, and does not apply to it, is told."""
        queue = self.queues[key]
        if queue is None or not queue.behind:
            return
        refused = take_refused(queue.waiting, queue.behind, settled)
        queue.served += len(refused)
        for write in refused:
            batch, place = write
            tell(write, cast(PutChange, batch.changes[place][1]).conflict(settled, names))

    def _spread(self, write: PendingWrite, topology: Topology, record: Record, end: Chosen | ChangeRejected) -> None:
        """The change is applied; more replicas than a majority are to have it before the answer."""
        batch, place = write
        key, change = batch.changes[place]
        spread = ExtraReplication(
            key, record, needed=batch.needed, majority=topology.majority, votes=topology.votes_of(key)
        )

        def reached(node_ids: tuple[int, ...]) -> None:
            request = retries.request_id_of(change)
            names = topology.names(node_ids)
            tell(write, (request and retries.logged_outcome(record, request, names)) or _outcome_of(change, end, names))

        def fell_short() -> None:
            names = topology.names(spread.node_ids)
            tell(write, Unknown(batch.needed, max(len(names), topology.majority), names, record.version))

        asked = topology.replicas_of(key)
        ProtocolDriver(self.context, key, spread.run(), asked, batch.deadline_s, reached, fell_short, topology).start()


def _outcome_of(
    change: Change | Compute, end: Chosen | ChangeRejected, names: tuple[str, ...]
) -> ChangeOutcome | ComputeResult:
    match change, end:
        case Compute(), _:
            return ComputeResult(end.record, isinstance(end, Chosen))
        case PutChange() | Merge(), Chosen(record):
            return WriteOk(record.version, len(names), names)
        case PutChange() as put, _:
            return put.conflict(end.record, names)
        case AtomicOperation() as edit, Chosen(record, _, over):
            return edit.outcome(over, record.version, names)
        case AtomicOperation() as edit, _:
            return edit.outcome(end.record, NONE, names)
        case WriteIntent(operations=[edit]), _ if not is_intent(end.record):
            if isinstance(refusal := edit.outcome(end.record, NONE, names), Conflict):
                return refusal  # which is given its turn: see contests.py
    return ReadBackResult(end.record, names)
