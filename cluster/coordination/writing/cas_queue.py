"""A fair queue for clients that compete to compare-and-set (CAS) the same key.

When many clients read a key and then write it on the condition that it is unchanged, one wins and all others retry. If
they all retry at once, each success costs more work as clients are added, and a client with higher latency never wins.

So a client that loses gets a queue ticket (the `KV-Turn` header, see docs/reference/http.md) and sends the ticket with
its retry. If the client loses again, or arrives while others are waiting, the primary delays the conflict response. The
primary responds only to the client with the oldest ticket, and gives that client a grace period to read and write
again. Other conditional writes of the key wait until the grace period ends.

This module decides only the order of the writes and the time of each response. Every write still gets either its own
proposal, or a conflict that was true at some moment while the write waited.

Unconditional writes bypass the queue. So do writes that depend only on whether the key exists, because a client that
polls for existence does not write again after each conflict.
"""

from collections.abc import Callable
from functools import partial
from heapq import heapify, heappop, heappush
from typing import NamedTuple, TypeGuard, cast

from msgspec.structs import replace

from kvstore.cluster.coordination.driver import HasDeadline, ProtocolContext
from kvstore.cluster.model.changes import Compute, PutChange
from kvstore.cluster.model.intents import WriteIntent
from kvstore.cluster.model.operations import AtomicOperation
from kvstore.cluster.model.requests import ConditionKind, Conflict, NodeOverloaded, WriteOk
from kvstore.cluster.protocol.messages.replication import Change, ChangeOutcome
from kvstore.cluster.write_path.batch import ChangeBatch, PendingWrite
from kvstore.storage.ballot import NONE

GRACE_PERIOD_S = 0.1
"""How long a contended key is reserved for the retry of a client whose compare-and-set has just failed. This is enough
time to read and write the key from another city.
"""
CONFLICT_DELAY_S_MAX = 0.75
"""The longest that the response to a failed compare-and-set is held back while other clients take their turns on the
key. A client that retries after this delay keeps its place in the queue.
"""
RETRY_AFTER_S = 0.1
"""The retry delay that is suggested to a client whose write timed out in the compare-and-set queue."""
CasChange = PutChange | AtomicOperation


class _CasRequest(NamedTuple):
    """A compare-and-set write in the queue of a contended key. The lowest ticket number is served first."""

    ticket: int
    sequence: int
    """The value of a counter when the request was queued. Proposals are numbered by the same counter, so a proposal
    with a higher number read the key while this request was waiting.
    """
    write: PendingWrite
    respond_by_s: float
    conflict: Conflict | None = None

    @property
    def change(self) -> CasChange:
        """The conditional put or operation that the request wants to apply."""
        return cast(CasChange, cas_change_in(self.write.change))


class CasQueues:
    """Proposes writes that are conditional on a version, and queues them per key when several compete."""

    def __init__(self, context: ProtocolContext, propose: Callable[[ChangeBatch], None]) -> None:
        self.context = context
        self.propose = propose
        self.by_key: dict[bytes, CasQueue] = {}
        self._last_ticket = 0
        self._last_sequence = 0

    def submit(self, write: PendingWrite, change: CasChange) -> None:
        """Propose a compare-and-set write, or queue it if its key has a queue. Its outcome follows by its deadline."""
        respond_by_s = min(write.deadline_s, self.context.clock.monotonic_s() + CONFLICT_DELAY_S_MAX)
        queue = self.by_key.get(write.key)
        if queue is not None:
            queue.add(self._new_request(write, change.queue_ticket, respond_by_s))
            return
        self.propose(write.detach(partial(self.on_unqueued_outcome, change, write, respond_by_s)))

    def _new_request(
        self, write: PendingWrite, ticket: int, respond_by_s: float, conflict: Conflict | None = None
    ) -> _CasRequest:
        """Return a compare-and-set queue entry for the write. If `ticket` is 0, the client gets a new place in the
        queue.
        """
        return _CasRequest(ticket or self._new_ticket(), self.next_sequence(), write, respond_by_s, conflict)

    def next_sequence(self) -> int:
        """Increment and return the counter that orders queued requests and Paxos proposals by their start."""
        self._last_sequence += 1
        return self._last_sequence

    def _new_ticket(self) -> int:
        """Return a new ticket number, which places a client at the back of a compare-and-set queue.

        Tickets are based on the wall clock. So a new ticket is also higher than the tickets of a previous primary, as
        far as the clocks of the two nodes agree.
        """
        self._last_ticket = max(self._last_ticket + 1, self.context.clock.wall_ms() << 10)
        return self._last_ticket

    def on_unqueued_outcome(
        self, change: CasChange, write: PendingWrite, respond_by_s: float, outcome: ChangeOutcome
    ) -> None:
        """Handle the outcome of a compare-and-set for which no queue is waiting.

        Either the key had no queue, or the write took so long that the queue went on to the next client.
        """
        if not lost_race(outcome):
            write.report(outcome)
        elif write.key in self.by_key or change.queue_ticket:
            queue = self.by_key.setdefault(write.key, CasQueue(self, write.key))
            queue.add(self._new_request(write, change.queue_ticket, respond_by_s, outcome))
        else:
            write.report(replace(outcome, queue_ticket=self._new_ticket()))


class CasQueue(HasDeadline):
    """The queue of compare-and-set writes for one key. The queue exists only while clients compete for the key."""

    def __init__(self, queues: CasQueues, key: bytes) -> None:
        self._queues = queues
        self._key = key
        self._heap: list[_CasRequest] = []
        self._grace_ticket = 0
        """The queue ticket of the client for whose retry the key is currently reserved, or 0 if the key is not
        reserved.
        """
        self._active_proposal = 0
        """The sequence number of the write that the queue is waiting for. It is 0 if there is none, or if it took too
        long.
        """
        self._observed: tuple[int, Conflict] | None = None
        """The sequence number of the last finished proposal, and the key's version at that time, as a Conflict. A
        compare-and-set that was queued before that proposal can be rejected on this evidence, without asking the
        replicas.
        """
        self._grace_ends_s = float("inf")

    def add(self, request: _CasRequest) -> None:
        """Queue a compare-and-set, or propose it at once if the key is reserved for that client's retry."""
        if request.ticket == self._grace_ticket and request.conflict is None:
            self._grace_ticket = 0
            self._propose(request)
        else:
            heappush(self._heap, request)
            self._serve_next()

    def expire(self, now_s: float) -> None:
        """End the key's reservation for a retrying client if its time is up, and respond to requests that waited too
        long.
        """
        if now_s >= self._grace_ends_s:
            self._grace_ticket = 0
            self._active_proposal = 0
        overdue = [request for request in self._heap if request.respond_by_s <= now_s]
        self._heap = [request for request in self._heap if request.respond_by_s > now_s]
        finished: list[tuple[_CasRequest, ChangeOutcome]] = []
        for request in overdue:
            if (conflict := self._known_conflict(request)) is not None:
                finished.append((request, replace(conflict, queue_ticket=request.ticket)))
            elif request.write.deadline_s <= now_s:
                finished.append((request, NodeOverloaded(RETRY_AFTER_S)))
            else:
                self._heap.append(request._replace(respond_by_s=request.write.deadline_s))
        heapify(self._heap)
        self._serve_next()
        for request, outcome in finished:
            request.write.report(outcome)

    def _serve_next(self) -> None:
        """Serve the compare-and-set with the oldest ticket, unless the key is being written or is reserved for a
        client.

        The queue's state is updated before any outcome is reported, because the callback may submit a retry at once.
        """
        queues = self._queues
        request = None
        if not (self._grace_ticket or self._active_proposal):
            if not self._heap:
                del queues.by_key[self._key]
                queues.context.deadlines.discard(self)
                self.deadline_s = float("inf")  # During expire(), the timer looks only at this field.
                return
            request = heappop(self._heap)
        conflict = None if request is None else self._known_conflict(request)
        if request is not None and conflict is not None:
            self._grace_ticket = request.ticket
            self._grace_ends_s = queues.context.clock.monotonic_s() + GRACE_PERIOD_S
        self.deadline_s = min((waiting.respond_by_s for waiting in self._heap), default=float("inf"))
        self.deadline_s = min(self.deadline_s, self._grace_ends_s)
        queues.context.deadlines.add(self)
        if request is not None and conflict is not None:
            request.write.report(replace(conflict, queue_ticket=request.ticket))
        elif request is not None:
            self._propose(request)

    def _known_conflict(self, request: _CasRequest) -> Conflict | None:
        """Return a Conflict if the compare-and-set is known to have failed while it waited, or None if it might
        succeed.
        """
        # Only its own proposal shows whether an earlier attempt of a retry-safe write was applied.
        if self._observed is None or request.sequence > self._observed[0] or request.change.request_id is not None:
            return request.conflict
        latest = self._observed[1]
        return None if latest.version == request.change.condition.version and latest is not request.conflict else latest

    def _propose(self, request: _CasRequest) -> None:
        queues = self._queues
        self._active_proposal = queues.next_sequence()
        self._grace_ends_s = queues.context.clock.monotonic_s() + GRACE_PERIOD_S
        self.deadline_s = min(self.deadline_s, self._grace_ends_s)
        queues.propose(request.write.detach(partial(self._on_outcome, request, self._active_proposal)))

    def _on_outcome(self, request: _CasRequest, proposal: int, outcome: ChangeOutcome) -> None:
        if proposal != self._active_proposal:  # The proposal took so long that the queue moved on.
            self._queues.on_unqueued_outcome(request.change, request.write, request.respond_by_s, outcome)
            return
        self._active_proposal = 0
        if lost_race(outcome):
            if request.change.request_id is None:  # A retry may replay an old outcome, which says nothing about now.
                self._observed = proposal, outcome
            heappush(self._heap, request._replace(conflict=outcome))
            self._serve_next()
            return
        if type(outcome) is WriteOk and request.change.request_id is None:
            exists = cast(PutChange, request.change).value is not None
            self._observed = proposal, Conflict(outcome.version if exists else None, outcome.acks, outcome.replicas)
        self._serve_next()
        request.write.report(outcome)


def lost_race(outcome: ChangeOutcome) -> TypeGuard[Conflict]:
    """Return True if the write failed only because another client wrote the key first."""
    return type(outcome) is Conflict and outcome.fence is None and not outcome.too_many_fences


def cas_change_in(change: Change | Compute) -> CasChange | None:
    """Return the compare-and-set that `change` contains, or None if the write is not conditional on a version.

    A write inside a transaction counts only if the transaction has locked no other keys, because otherwise it must not
    wait in a queue.
    """
    if type(change) is WriteIntent and change.waits and not change.holds_other_keys and len(change.operations) == 1:
        change = change.operations[0]
    elif type(change) is not PutChange:
        return None
    return change if change.condition.version > NONE and change.condition.kind == ConditionKind.IF_VERSION else None
