"""Applies the policies to the writes that this node coordinates. A write with history becomes a transaction."""

from collections.abc import Awaitable, Callable, Sequence

from msgspec.structs import replace

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.history.policies import Policies
from kvstore.cluster.model.history import Author
from kvstore.cluster.model.operations import (
    DIGITS_MAX,
    AddAction,
    AppendAction,
    AtomicOperation,
    InvalidValue,
    PatchAction,
    SetAction,
)
from kvstore.cluster.model.requests import PolicyViolation
from kvstore.cluster.transactions.outcomes import Recording, TransactionOutcome, TransactionRequest


class PolicyEnforcer:
    def __init__(
        self,
        services: NodeServices,
        policies: Policies,
        transact: Callable[[TransactionRequest], Awaitable[TransactionOutcome]],
    ) -> None:
        self._services = services
        self._policies = policies
        self._transact = transact

    async def transact(self, request: TransactionRequest, author: Author | None) -> TransactionOutcome:
        """Run a transaction or an atomic operation under the policies of its keys."""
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

    def weak_write_violation(self, key: bytes) -> PolicyViolation:
        """Return the outcome of a weak or eventual write that has history, or else is too large."""
        if not self._policies.table.policy_of(key).keep_versions:
            return self._size_violation(key)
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
        can_grow = type(action) in (AddAction, AppendAction, PatchAction)
        limit = self._policies.table.policy_of(key).value_bytes_max if can_grow else 0
        if isinstance(action, AppendAction | PatchAction) and 0 < limit < action.bytes_max:
            return replace(operation, action=replace(action, bytes_max=limit))
        if not (isinstance(action, AddAction) and 0 < limit <= DIGITS_MAX):
            return operation
        lowest, highest = 1 - 10 ** (limit - 1), 10**limit - 1
        minimum, maximum = max(lowest, int(action.minimum or lowest)), min(highest, int(action.maximum or highest))
        return replace(operation, action=replace(action, minimum=str(minimum), maximum=str(maximum)))


def _is_in_own_range(operation: AtomicOperation, number: str) -> bool:
    """Return True if an increment of this number respects the minimum and the maximum that its caller gave."""
    action = operation.action
    assert isinstance(action, AddAction)
    total = int(number) + int(action.by)
    return int(action.minimum or total) <= total <= int(action.maximum or total)
