"""One node's part in transactions: it carries out those that it is asked for, and ends what others have left."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

from msgspec.structs import replace

from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.writing.intent_waiters import IntentWaitQueue, IntentWaitQueues
from kvstore.cluster.link.transport import send_request
from kvstore.cluster.model.changes import READ_BACK
from kvstore.cluster.model.intents import (
    BUSY,
    TXN_RECORD_PREFIX,
    AllowExpiry,
    CommitOrAbort,
    ResolveIntent,
    TransactionStep,
    TxnApplied,
    TxnAttempt,
    WriteIntent,
    intent_of,
    txn_record_of,
)
from kvstore.cluster.model.operations import AtomicOperation, InvalidValue, OperationFailed, OperationResult
from kvstore.cluster.model.requests import Conflict, NodeOverloaded, NoDiskSpace, ReplicasUnavailable, Unknown
from kvstore.cluster.protocol.messages import (
    Change,
    ChangeOutcome,
    IsTxnRunning,
    ReadBackResult,
    Respond,
    Scan,
    ScanReply,
    TxnRunningReply,
)
from kvstore.cluster.protocol.versions import OUTCOME_LOOKUP_PROTOCOL, PRIORITY_LOCK_PROTOCOL, TRANSACTION_PROTOCOL
from kvstore.cluster.runtime.tasks import poll_until, set_result_once
from kvstore.cluster.transactions import transaction
from kvstore.cluster.transactions.confirmation import IntentChecker
from kvstore.cluster.transactions.outcomes import (
    Ended,
    NotYetSupported,
    TransactionOutcome,
    TransactionRequest,
    in_partition_of,
)
from kvstore.cluster.transactions.priority_lock import PRECEDENCE, Way, Ways
from kvstore.cluster.transactions.write_batcher import Gathering, Group, Member, may_join
from kvstore.storage.record import is_intent

LOCKING_SHARE = 0.8
"""Of a request's time. Who got its last key at the last moment could only say that nobody knows."""
ASK_S = 0.5
HELD_S_MAX = 5.0
"""An attempt is aborted whose coordinator is silent for the first time, or that keeps others waiting for the second."""
RESOLVE_S = 2.0
PAUSE_S = 0.02
MEET_S = 0.5
CLOSE_AFTER_S = 0.1
"""Decisions are gathered for so long, and closed in one round."""
SWEEP_EVERY_S = 600.0
SWEEP_ROWS = 500


class Transactions:
    """One node's."""

    def __init__(self, parts: NodeServices, coordinator: Coordinator, lines: IntentWaitQueues) -> None:
        self._parts = parts
        self._context = parts.context
        self._coordinator = coordinator
        self._now_s = parts.context.clock.monotonic_s
        self._running: set[int] = set()
        self._to_close: list[tuple[bytes, TransactionStep]] = []
        self._gathering = Gathering(parts.tasks, self._together)
        self._ways = Ways()
        self._checker = IntentChecker(parts)
        self.resolved = 0
        """Intents that this node has ended in their coordinators' place."""
        lines.subscribe_slow_intents(self._look_after)

    # -- what applications ask ---------------------------------------------------------------------------------

    async def carry_out(self, request: TransactionRequest) -> TransactionOutcome:
        """Within its time."""
        deadline_s = self._now_s() + request.timeout_s
        if (refusal := await self._why_not(request, deadline_s)) is not None:
            return refusal
        now_ms = self._context.ballots.now_ms()
        request = replace(request, edits=[(key, replace(edit, now_ms=now_ms)) for key, edit in request.edits])
        if request.once is None and len(request.edits) == 1 and request.edits[0][1].writes:
            return await self._edit(*request.edits[0], request.needed, deadline_s)
        member = Member(request, self._register_of(request), deadline_s)
        request.registers.append(member.register)
        outcome = await self._gathering.join(member) if may_join(request, self._parts.topology().majority) else None
        return outcome or await self._alone(member)

    async def _why_not(self, request: TransactionRequest, deadline_s: float) -> TransactionOutcome | None:
        if self.older_members():  # or it has not said yet what it speaks
            await poll_until(lambda: self._context.peer_health.protocols.keys() >= set(self.older_members()), MEET_S)
            if older := self.older_members():
                return NotYetSupported(self._parts.topology().names(older))
        if (here := self._coordinator.check_writable(request.needed, needs_disk_space=True)) is not None:
            return here
        for place, (key, edit) in enumerate(request.edits):
            if edit.fence is None:
                continue
            refusal = await self._coordinator.check_fence(edit.fence, key, deadline_s - self._now_s())
            if isinstance(refusal, Conflict):
                if (
                    request.once is None and edit.request_id is None
                ):  # else the key refuses it, too, unless an earlier attempt got through
                    return Ended(OperationFailed(place, refusal), refusal.replicas)
            elif refusal is not None:
                return refusal
        return None

    def older_members(self, protocol: int = TRANSACTION_PROTOCOL) -> list[int]:
        """Those that don't speak it, as far as this node has heard: by default, who would show an intent as a value."""
        said = self._context.peer_health.protocols
        is_alive = self._context.transport.is_alive
        members = self._parts.topology().by_node_id
        if said.keys() >= members.keys() and min(said.values()) >= protocol:
            return []
        return [node_id for node_id in members if (said[node_id] < protocol if node_id in said else is_alive(node_id))]

    async def _edit(self, key: bytes, edit: AtomicOperation, needed: int, deadline_s: float) -> TransactionOutcome:
        outcome = await self._submit(key, edit, needed, deadline_s)
        if isinstance(outcome, OperationResult):
            return Ended(TxnApplied([outcome]), outcome.replicas)
        if isinstance(outcome, Conflict | InvalidValue):
            return Ended(OperationFailed(0, outcome), outcome.replicas)
        assert isinstance(outcome, ReplicasUnavailable | NodeOverloaded | Unknown), outcome
        return outcome

    async def _together(self, members: Sequence[Member]) -> Sequence[TransactionOutcome | None]:
        if len(members) == 1:
            return [await self._alone(members[0])]
        first = min(members, key=lambda member: member.deadline_s)
        terms = first._replace(register=self._register_of(replace(first.request, once=None)))
        for member in members:
            member.request.registers.append(terms.register)
        match await self._attempt(partial(Group, members), terms, Way.AT_ONCE, is_first=True):
            case Ended(TxnApplied(results), replicas):
                return [Ended(TxnApplied([result]), replicas) for result in results]
            case Unknown() as unknown:
                return [unknown] * len(members)
        return [None] * len(members)

    async def _alone(self, member: Member) -> TransactionOutcome:
        request = member.request
        failures = 0
        keys = {key for key, _ in request.edits}
        while self._now_s() < _locked_by_s(member):
            way = self._ways.of(keys, failures)
            if way is Way.WITH_PRECEDENCE and not self._can_have_precedence(request):
                way = Way.IN_ORDER if failures else Way.AT_ONCE
            outcome = await self._attempt(partial(transaction.Transaction, request), member, way, is_first=not failures)
            if outcome != BUSY:
                return outcome
            if way is not Way.AT_ONCE:
                await asyncio.sleep(PAUSE_S * self._context.random.random())
            failures += 1
        return BUSY

    def _can_have_precedence(self, request: TransactionRequest) -> bool:
        """At an older primary nobody would give way to it, and they would wait in a circle."""
        return not self.older_members(PRIORITY_LOCK_PROTOCOL) and self._why_unavailable(request, PRECEDENCE) is None

    async def _attempt(
        self,
        make: Callable[[TxnAttempt, transaction.Propose, transaction.Check], transaction.Transaction],
        terms: Member,
        way: Way,
        *,
        is_first: bool,
    ) -> TransactionOutcome:
        (request, register, deadline_s) = terms
        context = self._context
        if (unavailable := self._why_unavailable(request, register)) is not None:
            return unavailable
        number = context.random.getrandbits(63) & ~1 | (way is Way.WITH_PRECEDENCE)
        attempt = TxnAttempt(register, number, self._parts.node_id, context.ballots.latest_ms())
        propose = partial(self._propose, deadline_s=deadline_s, locked_by_s=_locked_by_s(terms), needed=request.needed)
        one = make(attempt, propose, partial(self._checker.are_in_place, deadline_s=deadline_s))
        majority = self._parts.topology().majority
        if is_first and (request.once is not None or any(edit.writes for _, edit in request.edits)):
            # This prepares a ballot for the register while the keys are locked, so the decision needs one round.
            context.submit(register, READ_BACK, majority, deadline_s, _ignore)
        self._running.add(attempt.number)
        try:
            if attempt.has_priority:
                with self._ways.contested({key for key, _ in request.edits}):
                    return await self._with_precedence(one, _locked_by_s(terms))
            # A weak read at an older node does not look up verdicts, and would miss an acknowledged transaction.
            may_unlock_later = request.needed <= majority and not self.older_members(OUTCOME_LOOKUP_PROTOCOL)
            return await one.run(in_order=way is Way.IN_ORDER, may_unlock_later=may_unlock_later)
        finally:
            if one.must_finish:
                self._parts.tasks.spawn(self._unlock_after_response(one), "unlock the keys of a transaction")
            else:
                self._end(one)

    async def _unlock_after_response(self, one: transaction.Transaction) -> None:
        try:
            await one.finish()
        finally:
            self._end(one)

    def _end(self, one: transaction.Transaction) -> None:
        self._running.discard(one.attempt.number)
        if one.may_close:
            self._close(one.attempt)

    async def _with_precedence(self, one: transaction.Transaction, by_s: float) -> TransactionOutcome:
        """Waits for it until then. It is locked like a key, so it is taken from a coordinator that dies like one."""
        outcome = await self._submit(PRECEDENCE, WriteIntent(one.attempt, (), waits=True), 0, by_s)
        if isinstance(outcome, NodeOverloaded):
            return outcome
        intent = intent_of(outcome.record) if isinstance(outcome, ReadBackResult) else None
        ended = await one.run(in_order=False) if intent is not None and intent.attempt == one.attempt else BUSY
        self._submit(PRECEDENCE, ResolveIntent(one.attempt), 0, self._now_s() + RESOLVE_S)
        return ended

    def _register_of(self, request: TransactionRequest) -> bytes:
        """Return the key at which the request is decided. Without an idempotency key it has a random name."""
        first_key = min(key for key, _ in request.edits)
        partitions = self._parts.topology().partitions
        if request.once is not None:
            return request.once.register(first_key, partitions)
        return in_partition_of(
            first_key, TXN_RECORD_PREFIX + self._context.random.randbytes(16).hex().encode(), partitions
        )

    def _why_unavailable(
        self, request: TransactionRequest, register: bytes
    ) -> ReplicasUnavailable | NoDiskSpace | None:
        """Asked before anything is locked: an intent that can't be decided would close its key to everybody."""
        topology = self._parts.topology()
        writable = self._context.peer_health.writable
        for key, needed in [(register, topology.majority), *((key, request.needed) for key, _ in request.edits)]:
            alive = writable(node_ids := topology.replicas_of(key))
            if (got := topology.votes_of(key)(alive)) < min(needed, topology.n):
                if request.only_deletes and alive != writable(node_ids, needs_space=False):
                    return NoDiskSpace("the disks of its replicas are full, and take only plain deletions")
                return ReplicasUnavailable(needed, got, topology.names(alive))
        return None

    async def _propose(
        self, steps: Sequence[tuple[bytes, Change]], deadline_s: float, locked_by_s: float = 0, needed: int = 0
    ) -> list[ChangeOutcome]:
        """See Propose. A verdict is insisted on: until it is settled, nobody knows."""

        def begin(key: bytes, step: Change) -> asyncio.Future[ChangeOutcome]:
            by_s = locked_by_s if type(step) is WriteIntent and step.operations else deadline_s
            return self._submit(key, step, needed if type(step) is ResolveIntent and step.committed else 0, by_s)

        while True:
            outcomes = [await one for one in [begin(*step) for step in steps]]
            for (key, step), outcome in zip(steps, outcomes, strict=True):
                if isinstance(outcome, ReadBackResult) and outcome.record is not None:
                    self._context.ballots.absorb(outcome.record.ballot)
                elif type(step) is ResolveIntent and not isinstance(
                    outcome, ReadBackResult
                ):  # once more, with time of its own
                    self._submit(key, step, 0, self._now_s() + RESOLVE_S)
            is_open = any(type(step) is CommitOrAbort for _, step in steps) and not isinstance(
                outcomes[0], ReadBackResult
            )
            if not is_open or self._now_s() + PAUSE_S >= deadline_s:
                return outcomes
            await asyncio.sleep(PAUSE_S)

    def _submit(self, key: bytes, change: Change, needed: int, deadline_s: float) -> asyncio.Future[ChangeOutcome]:
        ended: asyncio.Future[ChangeOutcome] = asyncio.get_running_loop().create_future()
        needed = max(needed, self._parts.topology().majority)
        self._context.submit(key, change, needed, deadline_s, partial(set_result_once, ended))
        return ended

    def _close(self, attempt: TxnAttempt) -> None:
        async def close_all() -> None:
            await asyncio.sleep(CLOSE_AFTER_S)
            steps = self._to_close
            self._to_close = []
            await self._propose(steps, self._now_s() + RESOLVE_S)

        if not self._to_close:
            self._parts.tasks.spawn(close_all(), "close decisions")
        self._to_close.append((attempt.record_key, AllowExpiry(attempt.number)))

    # -- what others have left ---------------------------------------------------------------------------------

    def handle(self, request: IsTxnRunning, respond: Respond, token: int) -> None:
        """Answers the primary of a key that one of this node's attempts holds."""
        respond(token, TxnRunningReply(request.number in self._running))

    def _look_after(self, line: IntentWaitQueue, attempt: TxnAttempt) -> None:
        async def look() -> None:
            is_overdue = bool(line.waiting) and self._now_s() - line.held_since_s > HELD_S_MAX
            if (not is_overdue and await self._is_running(attempt)) or line.holder != attempt:
                line.on_checked(attempt, is_over=False)
                return
            line.reject_intents(lambda lock: lock.attempt.node_id == attempt.node_id)  # each would hold the key in vain
            propose = partial(self._propose, deadline_s=self._now_s() + RESOLVE_S)
            is_resolved = await transaction.resolve(attempt, line.key, propose)
            self.resolved += is_resolved
            line.on_checked(attempt, is_over=is_resolved or not line.waiting)  # the next who comes finds it again

        self._parts.tasks.spawn(look(), "look after an intent")

    async def _is_running(self, attempt: TxnAttempt) -> bool:
        transport = self._context.transport
        node_id = attempt.node_id
        can_answer = self._context.peer_health.protocols.get(node_id, 0) >= TRANSACTION_PROTOCOL and transport.is_alive(
            node_id
        )
        return can_answer and await send_request(
            transport, node_id, IsTxnRunning(attempt.number), ASK_S
        ) == TxnRunningReply(True)

    async def run(self) -> None:
        """Finishes, for ever, what was committed by coordinators that died then, at keys that nobody asks for."""
        while True:
            await asyncio.sleep(SWEEP_EVERY_S)
            after = None
            while isinstance(
                page := await self._parts.replica.scan(Scan(TXN_RECORD_PREFIX, after, SWEEP_ROWS, False)), ScanReply
            ):
                for entry in page.entries:
                    after = entry.key
                    if not entry.tombstone and not entry.record.expires_at_ms:
                        await self._finish(entry.key)
                if page.complete:
                    break

    async def _finish(self, register: bytes) -> None:
        propose = partial(self._propose, deadline_s=self._now_s() + HELD_S_MAX)
        (found,) = await propose([(register, READ_BACK)])
        verdict = txn_record_of(found.record).outcome if isinstance(found, ReadBackResult) else None
        if verdict is not None and not self.older_members():
            ends = await propose([(key, READ_BACK) for key in verdict.versions])  # which waits for the end of an intent
            if all(isinstance(one, ReadBackResult) and not is_intent(one.record) for one in ends):
                await propose([(register, AllowExpiry(verdict.number))])


def _ignore(outcome: ChangeOutcome) -> None:
    """Drop the outcome of a step on which only speed depends."""


def _locked_by_s(member: Member) -> float:
    return member.deadline_s - (1 - LOCKING_SHARE) * member.request.timeout_s
