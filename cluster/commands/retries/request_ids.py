"""Recognises the retry of a write with a request id when a policy takes that write past the key's request log."""

from collections.abc import Awaitable, Callable

from msgspec import msgpack
from msgspec.structs import replace

from kvstore.cluster.commands.retries.key_age import age_ms, is_forgotten
from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.writing.key_queue import RETRY_AFTER_S
from kvstore.cluster.history.policies import Policies
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.intents import TxnApplied
from kvstore.cluster.model.operations import OperationFailed, OperationResult
from kvstore.cluster.model.requests import (
    NodeOverloaded,
    ReadOk,
    ReadRequest,
    ReplicasUnavailable,
    TimedOut,
    Unknown,
    WriteOk,
)
from kvstore.cluster.protocol.writes import retries
from kvstore.cluster.transactions.outcomes import (
    TransactionOutcome,
    TransactionRequest,
    TxnCompleted,
    TxnIdempotencyKey,
    TxnKeyReused,
)
from kvstore.cluster.write_path.batch import RunningWrites
from kvstore.storage.request_log import RequestId

TRANSITION_MS = 60_000
"""A request that was created up to this long after its key's policy changed may have run under the earlier policy."""
type Transact = Callable[[TransactionRequest], Awaitable[TransactionOutcome]]


class RequestIds:
    def __init__(
        self, services: NodeServices, coordinator: Coordinator, policies: Policies, transact: Transact
    ) -> None:
        self._transact = transact
        self._services = services
        self._coordinator = coordinator
        self._policies = policies
        self._now_s = services.context.clock.monotonic_s

    def is_in_transition(self, key: bytes, request_id: RequestId | None) -> bool:
        """Return True if attempts of the request may have run both as a plain write and as a transaction."""
        return request_id is not None and any(
            key.startswith(prefix) and request_id.created_ms < changed_ms + TRANSITION_MS
            for prefix, changed_ms in self._policies.table.changed_ms.items()
        )

    async def transact(self, request: TransactionRequest) -> TransactionOutcome:
        key, operation = request.operations[0]
        if operation.request_id is None or not (request.history or self.is_in_transition(key, operation.request_id)):
            return await self._transact(request)
        self._coordinator.delayed.add(delayed := RunningWrites(request.operations, 1))
        try:
            return await self._transact_once(request, operation.request_id)
        finally:
            self._coordinator.delayed.discard(delayed)

    async def _transact_once(self, request: TransactionRequest, request_id: RequestId) -> TransactionOutcome:
        """Run a single write as a transaction, whose record recognises retries in place of the key's request log."""
        ((key, operation),) = request.operations
        if is_forgotten(age_ms(self._services, request_id.created_ms)):
            return Unknown(request.needed, 0, (), None, is_id_forgotten=True)
        if self.is_in_transition(key, request_id):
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
                return TxnCompleted(applied, found.replicas, is_replay=True)
            if (status := retries.look_up(found.record, request_id)) is not retries.RequestStatus.NEW:
                return Unknown(request.needed, 0, (), None, is_id_reused=status is retries.RequestStatus.REUSED)
        idempotency_key = idempotency_key_of(key, request_id)
        operations = [(key, replace(operation, request_id=None))]
        outcome = await self._transact(replace(request, operations=operations, idempotency_key=idempotency_key))
        return Unknown(request.needed, 0, (), None, is_id_reused=True) if isinstance(outcome, TxnKeyReused) else outcome


def idempotency_key_of(key: bytes, request_id: RequestId) -> TxnIdempotencyKey:
    """Return the idempotency key of a single write that runs as a transaction."""
    name = msgpack.encode((key, request_id.client, request_id.number))
    return TxnIdempotencyKey(name, msgpack.encode(request_id), True, created_ms=request_id.created_ms)
