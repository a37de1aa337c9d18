"""The primary, which proposes all strong writes of a key as long as the nodes agree on which node that is.

Strong writes of a key queue at the primary instead of competing with each other. This affects only speed: two nodes
that both act as primary are simply two proposers, and CASPaxos is safe with any number of proposers. The primary runs
one proposal per key at a time, because two concurrent proposals would use the same prepared ballot twice.

Writes that start in the same event loop iteration share their messages (see rounds.py). Each takes one of these paths:

    a ballot is prepared and the change applies ........ an accept round
    no ballot is prepared, and the change is a plain put:
        no other writer is seen (fast_path_rules.py) ... an accept round under a fresh ballot
        other writers may exist ........................ a prepare round, then an accept round
        the key has recent request ids ................. a prepare round that compares replicas, then an accept round
    no ballot is prepared, and the key is in memory .... a prepare round that compares replicas, then an accept round
    any other change, or a round that failed ........... a full Paxos run for that key (protocol/writes/proposer.py)

A plain put does not depend on the current value, so it needs no prepare to read that value. But a rejected accept has
an unknown outcome, whereas a rejected prepare has changed nothing. So the primary prepares first under contention.
"""

from collections.abc import Sequence
from functools import partial
from itertools import islice
from typing import cast

import structlog

from kvstore.cluster.coordination.driver import ProtocolDriver
from kvstore.cluster.coordination.rounds import Accepts, TickBatch, split_accepts
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.writing.cas_queue import CasQueues, cas_change_in
from kvstore.cluster.coordination.writing.coalescing import (
    RESERVED_BALLOTS,
    coalesce_operations,
    coalesce_puts,
    coalesce_retry_safe,
    pop_conflicting,
)
from kvstore.cluster.coordination.writing.fast_path_rules import FastPathRules
from kvstore.cluster.coordination.writing.intent_waiters import IntentWaitQueues
from kvstore.cluster.coordination.writing.key_queue import KeyQueue
from kvstore.cluster.coordination.writing.outcomes import outcome_of, replicate_and_report, reply_early
from kvstore.cluster.coordination.writing.strong_rounds import AcceptRound, ComparingPrepareRound, PrepareRound
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import (
    READ_BACK,
    Compute,
    ComputeResult,
    Merge,
    PutChange,
    ReadBack,
    is_plain_put,
)
from kvstore.cluster.model.intents import ResolveIntent, WriteIntent, blocks_other_writes
from kvstore.cluster.model.operations import AtomicOperation, OperationResult
from kvstore.cluster.model.requests import FencingToken, NodeOverloaded, ReplicasUnavailable, Unknown, WriteOk
from kvstore.cluster.protocol.messages.replication import Accept, Change, ChangeOutcome, Prepare, PrepareMany
from kvstore.cluster.protocol.prepared import PreparedBallot
from kvstore.cluster.protocol.writes import retries
from kvstore.cluster.protocol.writes.fast_path import accept_after_promises, fast_path_accept
from kvstore.cluster.protocol.writes.proposer import ChangeRejected, Chosen, Proposer, Uncertain
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.cluster.write_path.batch import ChangeBatch, PendingWrite
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record
from kvstore.storage.request_log import RequestId

BULK_WRITES_MIN = 16
"""In a batch of at least this many writes, a put that skips the prepare asks for no promise of a next ballot.

Such a promise would make a later weak write to the key need a merge.
"""
KEY_FROM_THE_FUTURE = "the timestamp in the request's idempotency key is ahead of this node's clock"
PREPARES_MAX = 512
"""The limit on keys in one Paxos prepare message. A replica may have to load every key from disk before it can reply.
"""
Prepares = dict[PendingWrite, Prepare]
log = structlog.get_logger()


class Primary:
    """Queues and proposes the strong writes of the keys for which this node is the primary."""

    def __init__(self, services: NodeServices, rules: FastPathRules) -> None:
        self.context = context = services.context
        self.own_id = services.node_id
        self.prepared = rules.prepared
        self._topology = topology = services.topology
        self._hooks = services.hooks
        self._services = services
        self.rules = rules
        self._clock_offset_max_ms = int(services.clock_offset_max_s * 1000)
        self._now_s = context.clock.monotonic_s
        self.queues: dict[bytes, KeyQueue | None] = {}
        """The queue of waiting writes for each key that is being written. The value is None until a second write has to
        wait.
        """
        self._tick_batch = TickBatch(context, topology, start=self._propose, may_wait=self._may_wait_for_disk)
        self._cas_queues = CasQueues(context, partial(self.submit, from_cas_queue=True))
        self.intent_waiters = IntentWaitQueues(context, self._requeue)
        self.rejected = 0
        """The number of writes that were rejected because their key's queue was too long."""

    def submit(self, batch: ChangeBatch, indexes: Sequence[int] = (0,), *, from_cas_queue: bool = False) -> None:
        """Propose the batch's writes at `indexes`, each after the earlier writes of its key have finished.

        Each write gets exactly one outcome, by its deadline. `from_cas_queue` is True if the write has already waited
        in the compare-and-set queue, so that it must not be queued there again.
        """
        if batch.above:
            self.context.ballots.absorb(batch.above)
        changes = batch.changes
        is_new_single = (len(indexes) == 1 or batch.is_gathered) and not from_cas_queue
        queues = self.queues
        deadline_s = batch.deadline_s
        start = self._tick_batch.add
        guard = self._hooks.guard_fenced
        for index in indexes:
            key, change = changes[index]
            write = PendingWrite(batch, index, key, change, deadline_s)
            is_simple = type(change) is PutChange and change.fence is None and not change.condition.kind
            if not is_simple and type(change) is Merge:  # Its ballot must be above the version of its write.
                self.context.ballots.absorb(change.record.version)
            if not is_simple and (fences := _fences_of(change)) and not batch.is_guarded and guard is not None:
                guard(write, fences)
                continue
            if change.request_id is not None and not from_cas_queue and not self._admit(write, change.request_id):
                continue
            if not is_simple and is_new_single and (cas_change := cas_change_in(change)):
                self._cas_queues.submit(write, cas_change)
            elif key in queues:
                self._enqueue(write)
            else:
                queues[key] = None
                start(write)

    def resume(self, write: PendingWrite) -> None:
        """Propose a write that was held back while the primary role moved between nodes."""
        self._tick_batch.add(write)

    def _admit(self, write: PendingWrite, request: RequestId) -> bool:
        """Register the write's request id (idempotency key). Return False if the write was rejected."""
        if self.rules.unprepared.admit(write.key, write.change, request, self._topology()):
            return True
        write.report(ReplicasUnavailable(write.batch.needed, 0, (), KEY_FROM_THE_FUTURE))
        return False

    def _enqueue(self, write: PendingWrite) -> None:
        """Queue a write behind the running proposal of its key, or reject it if the wait would be too long."""
        queue = self.queues[write.key]
        if queue is None:
            queue = self.queues[write.key] = KeyQueue()
        if type(write.change) is Merge and queue.keep_newer_merge(write):
            return
        wait_s = queue.excessive_wait_s(self._now_s(), write.deadline_s)
        if wait_s and not blocks_other_writes(write.change):
            self.rejected += 1
            write.report(NodeOverloaded(wait_s))
        else:
            queue.join(write)
            if len(queue.waiting) == 1:
                self.context.deadlines.add(queue)

    def _requeue(self, key: bytes, writes: list[PendingWrite]) -> None:
        """Put writes that could not be applied yet back at the front of the key's queue."""
        is_idle = key not in self.queues
        queue = self.queues[key] = self.queues.get(key) or KeyQueue()
        queue.put_first(writes)
        self.context.deadlines.add(queue)
        if is_idle:
            self.release(key)

    def release(self, key: bytes) -> None:
        """End the key's running proposal, and start the write that has waited longest for the key."""
        queue = self.queues[key]
        if queue is not None and queue.waiting:
            queue.begin_proposal(self._now_s(), self.context.peer_health.disk_stall_s())
            self._tick_batch.add(queue.waiting.popleft())
            return
        del self.queues[key]
        if queue is not None:
            self.context.deadlines.discard(queue)

    # -- rounds that several keys share ------------------------------------------------------------------------------

    def _may_wait_for_disk(self, write: PendingWrite) -> bool:
        if self._hooks.may_propose is not None and not self._hooks.may_propose(write):
            return False
        is_replaced = type(write.change) is Compute and self._services.is_replaced_as_primary(write.key)
        if (reason := self._services.reason_not_to_wait_for_disk(write.deadline_s)) is None and not is_replaced:
            return True
        self.finish(write, ReplicasUnavailable(write.batch.needed, 0, (), reason or ""))
        return False

    def _propose(self, writes: list[PendingWrite], alive: list[int], topology: Topology) -> None:
        """Start writes that have the same replicas, each with as few Paxos round trips as is safe."""
        available = topology.votes_of(writes[0].key)(alive)
        if available < topology.n or self.context.peer_health.sick:
            self.rules.note_other_proposer()
        if startable := self._startable(writes):
            self._propose_each(startable, alive, available, topology)

    def _propose_each(self, writes: list[PendingWrite], alive: list[int], available: int, topology: Topology) -> None:
        """Choose the shortest safe path for each write. `available` is the number of votes that `alive` can give."""
        accepts: Accepts = {}
        unprepared_accepts: Accepts = {}
        prepares: Prepares = {}
        comparing_prepares: Prepares = {}
        # Each write may take two ballots: one to propose under, and a higher one for the next write of its key.
        ballots = iter(self.context.ballots.next_ballots(2 * len(writes)))
        expired_up_to = self.prepared.expired_up_to()
        take_prepared = self.prepared.take
        may_skip_prepare = self.rules.may_skip_prepare
        for write in writes:
            key = write.key
            ballot = next(ballots)
            batch = write.batch
            if available < batch.needed:
                self.finish(write, ReplicasUnavailable(batch.needed, available, topology.names(alive)))
                continue
            prepared = take_prepared(key, max(expired_up_to, batch.above) if batch.above else expired_up_to)
            queue = self.queues[key]
            proposed = write
            accept = None
            if prepared is None or not self.rules.may_use_ballot(key, prepared.ballot, topology, write.change):
                prepared = None
            elif (queue is not None and queue.waiting) or _gains_as_put(write):
                queue = self.queues[key] = queue or KeyQueue()
                proposed, accept = self._coalesced_accept(write, prepared, queue, topology)
            else:
                accept = self._prepared_accept(key, write.change, prepared, ballot)
            if queue is not None:
                queue.queued_before_proposal = len(queue.waiting)
            if accept is not None:
                accepts[proposed] = accept
            elif may_skip_prepare(key, write.change, ballot, topology):
                is_bulk = len(batch.changes) >= BULK_WRITES_MIN and not batch.is_gathered
                to_prepare = NONE if is_bulk else next(ballots)
                unprepared_accepts[write] = accept_after_promises(key, write.change, ballot, to_prepare)  # type: ignore[arg-type]
            elif is_plain_put(write.change):
                prepares[write] = Prepare(key, ballot)
            elif prepared is None and self.rules.may_share_prepare(key, write.change):
                comparing_prepares[write] = Prepare(key, ballot)
            else:
                call_safely(self.run_full_paxos, write, topology)
        self.send_accepts(accepts, alive, topology)
        # Unprepared accepts get their own message, because the replicas may have to load these keys from disk first.
        self.send_accepts(unprepared_accepts, alive, topology)
        if prepares or comparing_prepares:
            self._send_prepares(PrepareRound, prepares, alive, topology)
            self._send_prepares(ComparingPrepareRound, comparing_prepares, alive, topology)

    def _send_prepares(
        self, kind: type[PrepareRound], prepares: Prepares, alive: list[int], topology: Topology
    ) -> None:
        for first in range(0, len(prepares), PREPARES_MAX):
            writes = list(islice(prepares, first, first + PREPARES_MAX))
            request = PrepareMany([prepares[write] for write in writes], wants_summaries=True)
            call_safely(kind(self, alive, topology, topology.majority, request, writes).begin)

    def send_accepts(self, accepts: Accepts, targets: Sequence[int], topology: Topology) -> None:
        """Send Paxos accepts to the target replicas, batched into as few messages as possible."""
        if not accepts:
            return
        for request, chunk in split_accepts(accepts):
            call_safely(AcceptRound(self, targets, topology, topology.majority, request, chunk).begin)

    def continue_prepared(
        self, write: PendingWrite, prepared: PreparedBallot, node_ids: tuple[int, ...], topology: Topology
    ) -> Accept | None:
        """Continue a write after a majority of replicas has granted its Paxos prepare.

        Return the accept message that the caller must send, or None if the write has finished or has fallen back to a
        full Paxos run.
        """
        key = write.key
        change = write.change
        if change == READ_BACK and prepared.base is None:
            self.prepared.put_back(key, prepared)
            self.on_decided(write, topology, ChangeRejected(None, node_ids))
            return None
        if not self.rules.may_use_ballot(key, prepared.ballot, topology, change):
            self.run_full_paxos(write, topology)
            return None
        accept = self._prepared_accept(key, change, prepared, self.context.ballots.next_ballot())
        if accept is None:
            self.run_full_paxos(write, topology, just_promised=node_ids)
        return accept

    def _startable(self, writes: list[PendingWrite]) -> list[PendingWrite]:
        """Return the writes that can start now. The others wait for a change of primary, or for a locked key."""
        if self._hooks.may_propose is not None:
            writes = list(filter(self._hooks.may_propose, writes))
        if locked := self.intent_waiters.by_key:
            return [write for write in writes if not (write.key in locked and self._wait_for_intent(write))]
        return writes

    def _wait_for_intent(self, write: PendingWrite) -> bool:
        """Queue or reject the write if a transaction has locked its key, and return True in that case."""
        if is_blocked := self.intent_waiters.intercept(write):
            self.release(write.key)
        return is_blocked

    def _prepared_accept(
        self, key: bytes, change: Change | Compute, prepared: PreparedBallot, next_ballot: int
    ) -> Accept | None:
        """Return the Paxos accept message for a write, using a prepared ballot.

        If the write needs a full Paxos run instead, return None and keep the ballot for later use.
        """
        accept = None
        try:
            accept = fast_path_accept(key, change, prepared, next_ballot)
        except Exception:  # The function of a Compute change failed. The full Paxos run ends it by its deadline.
            log.exception("Internal error while evaluating a change on the fast path; falling back to a full Paxos run")
        if accept is None:
            self.prepared.put_back(key, prepared)
        return accept

    def _coalesced_accept(
        self, write: PendingWrite, prepared: PreparedBallot, queue: KeyQueue, topology: Topology
    ) -> tuple[PendingWrite, Accept | None]:
        """Combine a write with as many queued writes of its key as possible, so that they share one Paxos proposal.

        Return the combined write and its accept message. The message is None if the write needs a full Paxos run.
        """
        next_ballot = self.context.ballots.next_ballot(reserved=RESERVED_BALLOTS)
        key = write.key
        is_retry_safe = write.change.request_id is not None
        is_live = prepared.base is not None and not prepared.base.is_expired(self.context.ballots.cluster_time_ms())
        if is_live and (is_retry_safe or type(write.change) is AtomicOperation):
            followers_max = RESERVED_BALLOTS if prepared.ballot == queue.reserved_ballot else 0
            candidates = [write, *islice(queue.waiting, followers_max)]
            now_s = self._now_s()
            requeue = partial(self._requeue, key)
            if is_retry_safe:
                may_use_ballot = partial(self.rules.may_use_ballot, key, prepared.ballot, topology)
                run = coalesce_retry_safe(candidates, prepared, topology.majority, now_s, may_use_ballot, requeue)
            else:
                run = coalesce_operations(candidates, prepared, topology.majority, now_s, requeue)
            if run:
                write, record, count = run
                for _ in range(count - 1):
                    queue.waiting.popleft()
                queue.served = count
                queue.reserved_ballot = next_ballot
                return write, Accept(key, record, next_ballot)
        if prepared.ballot == queue.reserved_ballot:
            count = len(queue.waiting)
            write = coalesce_puts(write, queue.waiting, topology.majority, self._now_s())
            queue.served += count - len(queue.waiting)
        accept = self._prepared_accept(key, write.change, prepared, next_ballot)
        if accept is not None:
            queue.reserved_ballot = next_ballot
        return write, accept

    # -- single writes -----------------------------------------------------------------------------------------------

    def run_full_paxos(
        self, write: PendingWrite, topology: Topology, sent: Accept | None = None, just_promised: tuple[int, ...] = ()
    ) -> None:
        """Run Paxos for one write on its own, without batching it with other keys.

        Args:
            write: The write to propose.
            topology: The topology under which the write started.
            sent: The accept that was already sent for the write as part of a batch, if any.
            just_promised: The replicas that have just granted a prepare for the write, if any.
        """
        key = write.key
        change = write.change
        queue = self.queues[key]
        if sent is None and not just_promised and queue is not None:
            queue.queued_before_proposal = len(queue.waiting)
        votes = topology.votes_of(key)
        proposer = Proposer(
            key,
            change,
            majority=topology.majority,
            new_ballot=self.context.ballots.next_ballot,
            prepared=self.prepared,
            now_ms=self.context.ballots.cluster_time_ms,
            clock_offset_max_ms=self._clock_offset_max_ms,
            votes=votes,
            above=self.rules.unprepared.lower_bound(key, change, topology),
            watermark=partial(self.rules.watermark_of, key),
        )
        steps = proposer.run(just_promised) if sent is None else proposer.resume(sent)
        on_decided = partial(self.on_decided, write, topology)
        on_timeout = partial(self._on_timeout, write, proposer)
        driver = ProtocolDriver(
            self.context, key, steps, write.deadline_s, on_decided, on_timeout, topology, votes=votes
        )
        if write.batch.witness is not None:
            driver.on_accepted = partial(self._on_accepted, write, topology, proposer)
        driver.start()

    def _on_accepted(self, write: PendingWrite, topology: Topology, proposer: Proposer, node_id: int) -> None:
        if node_id == self.own_id and proposer.if_chosen is not None:
            reply_early(write, topology, node_id, proposer.if_chosen)

    def on_decided(self, write: PendingWrite, topology: Topology, result: Chosen | ChangeRejected | Uncertain) -> None:
        """Report the result of a write's Paxos run, unless the write must wait for a locked key or more replicas."""
        batch = write.batch
        key = write.key
        change = write.change
        names = topology.names(result.node_ids)
        if isinstance(result, Uncertain):
            causes = result.is_id_reused, result.is_id_forgotten
            self.finish(write, Unknown(batch.needed, len(names), names, result.version or None, *causes))
            return
        record = result.record
        is_chosen = type(result) is Chosen
        if (queue := self.queues[key]) is not None:
            _reject_conflicting(queue, record, names)
        self.intent_waiters.on_committed(key, change, record, is_new=is_chosen)
        logged = None if change.request_id is None else retries.logged_outcome(record, change.request_id, names)
        if not (is_chosen or logged or batch.is_coalesced) and self._wait_for_intent(write):
            return
        needs_more_replicas = topology.votes_of(key)(result.node_ids) < batch.needed
        if needs_more_replicas and record is not None and (is_chosen or _counts_as_applied(change, record, logged)):
            self.release(key)
            replicate_and_report(self.context, write, topology, record, result)
        else:
            self.finish(write, logged or outcome_of(change, result, names))

    def _on_timeout(self, write: PendingWrite, proposer: Proposer) -> None:
        """Report a write that timed out: "unknown outcome" if it may still be applied, and "unavailable" otherwise."""
        needed = write.batch.needed
        if proposer.sent is None and not proposer.may_be_applied:
            self.finish(write, ReplicasUnavailable(needed, proposer.promised, ()))
        else:
            self.finish(write, Unknown(needed, proposer.accepted, (), proposer.sent))

    def finish(self, write: PendingWrite, outcome: ChangeOutcome | ComputeResult) -> None:
        """Start the next write that waits for the same key, and report this write's outcome."""
        self.release(write.key)
        write.report(outcome)


def _reject_conflicting(queue: KeyQueue, committed: Record | None, names: tuple[str, ...]) -> None:
    """Reject the queued conditional puts whose conditions fail on the record that was just committed.

    Only puts that were already queued when the record's proposal started can be rejected in this way.
    """
    conflicting = pop_conflicting(queue.waiting, queue.queued_before_proposal, committed)
    queue.served += len(conflicting)
    for write in conflicting:
        write.report(cast(PutChange, write.change).conflict(committed, names))


def _counts_as_applied(change: Change | Compute, committed: Record, logged: retries.LoggedResult | None) -> bool:
    """Return True if a change that wrote no new value needs its whole quorum. A failed condition needs a majority."""
    if isinstance(change, ReadBack):
        return change.has_reader_fence(committed)
    return isinstance(change, ResolveIntent) or isinstance(logged, WriteOk | OperationResult)


def _fences_of(change: Change | Compute) -> Sequence[FencingToken]:
    if type(change) is PutChange or type(change) is AtomicOperation or type(change) is ReadBack:
        return () if change.fence is None else (change.fence,)
    return [each.fence for each in change.operations if each.fence] if type(change) is WriteIntent else ()


def _gains_as_put(write: PendingWrite) -> bool:
    """As a put of its result, an atomic operation shares its accept with other keys, but gets no early reply."""
    return type(write.change) is AtomicOperation and write.batch.witness is None
