"""Applies the policies to the writes that this node coordinates. A write with history becomes a transaction."""

from collections.abc import Awaitable, Callable, Sequence
from itertools import batched

from msgspec import msgpack
from msgspec.structs import replace

from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.coordination.reading.replicating_read import replicate
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.writing.key_queue import RETRY_AFTER_S
from kvstore.cluster.history.policies import Policies
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.consistency_policies import allows_write
from kvstore.cluster.model.history import Author
from kvstore.cluster.model.intents import TxnApplied
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.operations import (
    DIGITS_MAX,
    AddAction,
    AppendAction,
    AtomicOperation,
    InvalidValue,
    OperationFailed,
    OperationResult,
    SetAction,
)
from kvstore.cluster.model.requests import (
    Conflict,
    NodeOverloaded,
    PolicyViolation,
    ReadOk,
    ReadRequest,
    ReplicasUnavailable,
    TimedOut,
    Unknown,
    WriteOk,
    WriteOutcome,
    WriteRequest,
)
from kvstore.cluster.protocol.messages.replication import ReadBackResult
from kvstore.cluster.protocol.writes import retries
from kvstore.cluster.transactions.outcomes import (
    Recording,
    TransactionOutcome,
    TransactionRequest,
    TxnCompleted,
    TxnIdempotencyKey,
    TxnKeyReused,
)
from kvstore.storage.request_log import RequestId

GROUP_KEYS_MAX = 32
"""The number of unconditional writes of a batch that share one transaction."""
TRANSITION_MS = 60_000
"""A request that was created up to this long after its key's policy changed may have run under the earlier policy."""


class PolicyEnforcer:
    """The entry point for writes to keys that start with one of `Policies.prefixes`."""

    def __init__(
        self,
        services: NodeServices,
        policies: Policies,
        coordinator: Coordinator,
        *,
        transact: Callable[[TransactionRequest], Awaitable[TransactionOutcome]],
    ) -> None:
        self._services = services
        self._policies = policies
        self._coordinator = coordinator
        self._transact = transact
        self._now_s = services.context.clock.monotonic_s

    def needs_enforcing(self, request: WriteRequest) -> bool:
        """Return False if the write may take the ordinary path although its key has one of the prefixes."""
        return self._must_read_policies(request) or self._is_affected(request)

    def _must_read_policies(self, request: WriteRequest) -> bool:
        return not (self._policies.is_current if request.level is Level.STRONG else self._policies.is_loaded)

    def _is_affected(self, request: WriteRequest) -> bool:
        policy = self._policies.table.policy_of(request.key)
        is_restricted = bool(policy.keep_versions) or policy.is_too_large(request.value)
        if policy.writes_need and self.is_too_weak(request.key, request.level, request.needed):
            return True
        return is_restricted or self._is_in_transition(request.key, request.request_id)

    def is_too_weak(self, key: bytes, level: Level, needed: int) -> bool:
        """Return True if a write is below the `writes_need` of its key. Its outcome is then policy_changed()."""
        policy = self._policies.consistency.policy_of(key)
        if not policy.writes_need or key.startswith(REGISTER_PREFIX):
            return False
        return not allows_write(policy, level, needed, self._services.topology().n)

    def _is_in_transition(self, key: bytes, request_id: RequestId | None) -> bool:
        """Return True if attempts of the request may have run both as a plain write and as a transaction."""
        return request_id is not None and any(
            key.startswith(prefix) and request_id.created_ms < changed_ms + TRANSITION_MS
            for prefix, changed_ms in self._policies.table.changed_ms.items()
        )

    def in_groups(self, requests: Sequence[WriteRequest], indexes: Sequence[int]) -> list[Sequence[int]]:
        """Split the writes at `indexes` into groups for write(). A write that may fail by itself is alone."""

        def can_share(request: WriteRequest) -> bool:
            policy = self._policies.table.policy_of(request.key)
            return bool(policy.keep_versions) and not (policy.is_too_large(request.value) or request.condition.kind)

        shared = [index for index in indexes if can_share(requests[index])]
        return [*batched(shared, GROUP_KEYS_MAX), *([index] for index in sorted({*indexes}.difference(shared)))]

    async def write(
        self, requests: Sequence[WriteRequest], timeout_s: float, author: Author | None
    ) -> list[WriteOutcome]:
        """Run one write, or a group from in_groups(), and return the outcomes in order."""
        first = requests[0]
        is_strong = first.level is Level.STRONG
        if self._must_read_policies(first):
            deadline_s = self._now_s() + timeout_s
            await self._policies.refresh(timeout_s / 2)
            timeout_s = deadline_s - self._now_s()
            if not self._policies.is_loaded:
                return [ReplicasUnavailable(first.needed, 0, ()) if is_strong else policies_unknown(first.needed)]
            if len(requests) == 1 and not self._is_affected(first):
                return [await self._coordinator.write(replace(first, timeout_s=timeout_s))]
        if any(self.is_too_weak(request.key, request.level, request.needed) for request in requests):
            return [policy_changed(first.needed)] * len(requests)
        if not is_strong:
            has_history = self._policies.table.policy_of(first.key).keep_versions
            return [self.history_violation(first.key) if has_history else self._size_violation(first.key)]
        operations = [(request.key, operation_of(request)) for request in requests]
        match await self.transact(TransactionRequest(operations, first.needed, timeout_s), author):
            case TxnCompleted(TxnApplied(results), replicas):
                return [WriteOk(result.version, len(replicas), replicas) for result in results]
            case TxnCompleted(OperationFailed(_, Conflict() as conflict), replicas):
                return [replace(conflict, acks=len(replicas), replicas=replicas)] * len(requests)
            case TxnCompleted() | TxnKeyReused():  # A plain write causes neither.
                return [Unknown(first.needed, 0, (), None)] * len(requests)
            case failure:
                return [failure] * len(requests)

    async def transact(self, request: TransactionRequest, author: Author | None) -> TransactionOutcome:
        """Run a transaction or an atomic operation under the policies of its keys."""
        if not self._policies.is_current:
            deadline_s = self._now_s() + request.timeout_s
            if not await self._policies.refresh(request.timeout_s / 2) and not self._policies.is_loaded:
                return ReplicasUnavailable(request.needed, 0, ())
            request = replace(request, timeout_s=deadline_s - self._now_s())
        table = self._policies.table
        policies = {key: table.policy_of(key) for key, operation in request.operations if operation.writes}
        operations = [(key, self.limit_growth(key, operation)) for key, operation in request.operations]
        for key, operation in operations:
            action = operation.action
            is_too_large = isinstance(action, SetAction) and policies[key].is_too_large(action.value)
            if is_too_large and not (author and table.is_size_limit_from(author.exempt_policies, key)):
                return self._size_violation(key)
        recording = self._recording([key for key, policy in policies.items() if policy.keep_versions], author)
        limited = replace(request, operations=operations, history=recording)
        key, operation = operations[0]
        if operation.request_id is not None and (recording or self._is_in_transition(key, operation.request_id)):
            with self._coordinator.tracking_delayed(operations):
                outcome = await self._transact_once(limited, operation.request_id)
        else:
            outcome = await self._transact(limited)
        if recording is not None and recording.keys_with_leftovers:
            self._policies.cleanup.add(sorted(recording.keys_with_leftovers))
        return outcome

    def violation_of(self, key: bytes, operation: AtomicOperation, reason: object) -> PolicyViolation | None:
        """Return the violation if an operation failed only because of the limit that limit_growth() gave it.

        An idempotency record stores such a failure as "out-of-range" or "too-large", so a replay needs this too.
        """
        if not isinstance(reason, InvalidValue) or self.limit_growth(key, operation) is operation:
            return None
        if reason.reason == "out-of-range" and reason.number and _is_in_own_range(operation, reason.number):
            return self._size_violation(key)
        return self._size_violation(key) if reason.reason == "too-large" and reason.number is None else None

    def history_violation(self, key: bytes) -> PolicyViolation:
        """Return the outcome of a weak or eventual write of a key with history."""
        return PolicyViolation(key, 0, self._policies.table.source_of(key, "keep_versions") or b"")

    def _size_violation(self, key: bytes) -> PolicyViolation:
        table = self._policies.table
        return PolicyViolation(
            key, table.policy_of(key).value_bytes_max, table.source_of(key, "value_bytes_max") or b""
        )

    def _recording(self, keys: Sequence[bytes], author: Author | None) -> Recording | None:
        if not keys:
            return None
        context = self._services.context
        coverage = {key: self._policies.table.coverage_of(key) for key in keys}
        return Recording(coverage, author, context.ballots.now_ms, ahead_ms=max(context.ballots.error_ms, 0))

    def limit_growth(self, key: bytes, operation: AtomicOperation) -> AtomicOperation:
        """Return an operation that fails instead of exceeding its key's size limit. A counter gets a range for that."""
        action = operation.action
        if not isinstance(action, AddAction):
            return self._limit_append(key, operation)
        if not 0 < (limit := self._policies.table.policy_of(key).value_bytes_max) <= DIGITS_MAX:
            return operation
        lowest, highest = 1 - 10 ** (limit - 1), 10**limit - 1
        minimum, maximum = max(lowest, int(action.minimum or lowest)), min(highest, int(action.maximum or highest))
        return replace(operation, action=replace(action, minimum=str(minimum), maximum=str(maximum)))

    def _limit_append(self, key: bytes, operation: AtomicOperation) -> AtomicOperation:
        """Return an append with the size limit of its key's policy, and any other operation unchanged."""
        action = operation.action
        if isinstance(action, AppendAction):
            limit = self._policies.table.policy_of(key).value_bytes_max
            if 0 < limit < action.bytes_max:
                return replace(operation, action=replace(action, bytes_max=limit))
        return operation

    async def _transact_once(self, request: TransactionRequest, request_id: RequestId) -> TransactionOutcome:
        """Run a single write as a transaction, whose record recognises retries in place of the key's request log."""
        ((key, operation),) = request.operations
        if self._services.context.ballots.cluster_time_ms() - request_id.created_ms > retries.RETENTION_MS:
            return Unknown(request.needed, 0, (), None, is_id_forgotten=True)
        if self._is_in_transition(key, request_id):
            deadline_s = self._now_s() + request.timeout_s
            found = await self._coordinator.read(ReadRequest(key, Level.STRONG, request.needed, request.timeout_s / 2))
            request = replace(request, timeout_s=deadline_s - self._now_s())
            if isinstance(found, NodeOverloaded | TimedOut) and self._services.are_all_members_up():
                return NodeOverloaded(RETRY_AFTER_S)  # The read has waited behind other writes of the key.
            if not isinstance(found, ReadOk):
                return ReplicasUnavailable(request.needed, 0, ())
            if (logged := retries.logged_outcome(found.record, request_id, found.replicas)) is not None:
                result = OperationResult(logged.version, 0, 0) if isinstance(logged, WriteOk) else logged
                applied = TxnApplied([result]) if isinstance(result, OperationResult) else OperationFailed(0, result)
                if isinstance(applied, TxnApplied) and request.needed > self._services.topology().majority:
                    copied = await replicate(self._services, key, request.needed, deadline_s)
                    if not isinstance(copied, ReadBackResult):  # The read proves only that a majority has the write.
                        return Unknown(request.needed, 0, (), None)
                return TxnCompleted(applied, found.replicas)
            if (status := retries.look_up(found.record, request_id)) is not retries.RequestStatus.NEW:
                return Unknown(request.needed, 0, (), None, is_id_reused=status is retries.RequestStatus.REUSED)
        idempotency_key = idempotency_key_of(key, request_id)
        operations = [(key, replace(operation, request_id=None))]
        outcome = await self._transact(replace(request, operations=operations, idempotency_key=idempotency_key))
        return Unknown(request.needed, 0, (), None, is_id_reused=True) if isinstance(outcome, TxnKeyReused) else outcome


def policies_unknown(needed: int) -> ReplicasUnavailable:
    """Return the outcome of a weak write at a node that has never read the policies, which may forbid the write."""
    return ReplicasUnavailable(needed, 0, (), "this node is new, and must first read the policies from a majority")


def policy_changed(needed: int) -> ReplicasUnavailable:
    """Return the outcome of a write that is below `writes_need` although the HTTP server has accepted it.

    The node has learned of the policy in between. A retry gets the level and the `w` that it needs, or a clear refusal.
    """
    return ReplicasUnavailable(needed, 0, (), "a policy's writes_need has changed since the request arrived")


def _is_in_own_range(operation: AtomicOperation, number: str) -> bool:
    """Return True if an increment of this number respects the minimum and the maximum that its caller gave."""
    action = operation.action
    assert isinstance(action, AddAction)
    total = int(number) + int(action.by)
    return int(action.minimum or total) <= total <= int(action.maximum or total)


def idempotency_key_of(key: bytes, request_id: RequestId) -> TxnIdempotencyKey:
    """Return the idempotency key of a single write that runs as a transaction."""
    name = msgpack.encode((key, request_id.client, request_id.number))
    return TxnIdempotencyKey(name, msgpack.encode(request_id), True, created_ms=request_id.created_ms)


def operation_of(request: WriteRequest) -> AtomicOperation:
    action = SetAction(request.value, request.content_type)
    return AtomicOperation(
        action, request.condition, None, request.fence, request.ttl_ms, request_id=request.request_id
    )
