"""Admits or refuses the writes that this node coordinates, before anything is sent.

Replicas never refuse a write because of a quota, so hints, repairs, restores and the outbox's deliveries always pass.
"""

from collections.abc import Mapping
from functools import partial
from math import inf
from weakref import WeakValueDictionary

from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.coordination.reading.sizes import ValueSizes
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.history.enforcement import idempotency_key_of
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.history import Author
from kvstore.cluster.model.intents import txn_record_of
from kvstore.cluster.model.requests import (
    OverQuota,
    ReadOk,
    ReadRequest,
    ReplicasUnavailable,
    Unknown,
    WriteOk,
    WriteRequest,
)
from kvstore.cluster.protocol.writes import retries
from kvstore.cluster.quotas.forecast import Forecaster, Operations, Stored
from kvstore.cluster.quotas.ledger import WAIT_SHARE, Charge, QuotaLedger
from kvstore.cluster.transactions.outcomes import TransactionRequest

LOOKUP_SHARE = 0.15
"""The fraction of a request's timeout that each lookup of its keys may take."""
Refusal = OverQuota | ReplicasUnavailable | Unknown


class QuotaGuard:
    """The caller must finish each charge that it gets."""

    def __init__(
        self, services: NodeServices, coordinator: Coordinator, sizes: ValueSizes, ledger: QuotaLedger
    ) -> None:
        self._services = services
        self._coordinator = coordinator
        self._forecaster = Forecaster(services, coordinator, sizes, ledger)
        self._now_s = services.context.clock.monotonic_s
        self.ledger = ledger
        self._hinted: WeakValueDictionary[bytes, Charge] = WeakValueDictionary()
        """The charge of each key's last stranded put, for as long as the ledger holds it."""

    def try_admit(self, operations: Operations, author: Author | None) -> Charge | None:
        """Admit a request if what this node has in memory shows that it fits."""
        return self.ledger.try_charge(self._forecaster.growth(operations, self._forecaster.cached(operations), author))

    async def admit(self, request: TransactionRequest, level: Level, author: Author | None) -> Charge | Refusal:
        """Decide about a request that try_admit() did not admit."""
        operations = request.operations
        deadline_s = self._now_s() + request.timeout_s
        look_up = partial(self._forecaster.look_up, operations, level, request.timeout_s * LOOKUP_SHARE)
        growth = self._forecaster.growth(operations, await look_up(quorum=False), author)
        verdict = self.ledger.try_charge(growth) or await self.ledger.charge(growth, request.timeout_s * WAIT_SHARE)
        if isinstance(verdict, Charge):
            return verdict
        found = await look_up(quorum=True)  # The nearest replica may have missed the value that the request replaces.
        verdict = self.ledger.decide(self._forecaster.growth(operations, found, author))
        if isinstance(verdict, Charge):
            return verdict
        if _fails_anyway(operations, found):
            return Charge()
        if earlier := await self._check_earlier_attempt(request, deadline_s):
            return earlier
        self.ledger.note_refusal(verdict)
        return verdict

    async def _check_earlier_attempt(self, request: TransactionRequest, deadline_s: float) -> Charge | Refusal | None:
        """Admit a retry that will only get the stored result of an earlier attempt. Return None if there was none."""
        topology = self._services.topology()
        key, operation = min(request.operations, key=lambda each: each[0])
        idempotency_key = request.idempotency_key

        async def read(name: bytes) -> object:
            return await self._coordinator.read(
                ReadRequest(name, Level.STRONG, topology.majority, deadline_s - self._now_s())
            )

        if (request_id := operation.request_id) is not None:
            if not isinstance(found := await read(key), ReadOk):
                return ReplicasUnavailable(request.needed, 0, ())
            if retries.look_up(found.record, request_id) is not retries.RequestStatus.NEW:
                return Charge()
            if self._services.context.ballots.cluster_time_ms() - request_id.created_ms > retries.RETENTION_MS:
                return Unknown(request.needed, 0, (), None, is_id_forgotten=True)
            idempotency_key = idempotency_key_of(key, request_id)
        if idempotency_key is None:
            return None
        if not isinstance(found := await read(idempotency_key.record_key(key, topology.partitions)), ReadOk):
            return ReplicasUnavailable(request.needed, 0, ())
        return None if txn_record_of(found.record).outcome is None else Charge()

    def finish_write(self, charge: Charge, request: WriteRequest, outcome: object) -> None:
        """Finish the charge of a put or a delete.

        If this node has its only copy as a hint, the charge lasts until the value is delivered, expires or is replaced.
        """
        key = request.key
        if not (type(outcome) is WriteOk and outcome.hinted and self._is_unreachable(key)):
            charge.finish()
            return
        if (replaced := self._hinted.get(key)) is not None:
            replaced.finish()
        self._hinted[key] = charge
        expires_s = self._now_s() + request.ttl_ms / 1000 if request.ttl_ms else inf
        charge.finish(lambda: self._now_s() < expires_s and self._is_unreachable(key), is_stranded=lambda: True)

    def _is_unreachable(self, key: bytes) -> bool:
        return not any(map(self._services.context.transport.is_alive, self._services.topology().replicas_of(key)))


def _fails_anyway(operations: Operations, found: Mapping[bytes, Stored | None]) -> bool:
    """Return True if a condition on a key's version or existence is false. The caller needs that error more."""
    first_operations = dict(reversed(operations))
    return not all(
        operation.condition.holds(stored.record if (stored := found.get(key)) else None)
        for key, operation in first_operations.items()
    )
