"""Admits or refuses the writes that this node coordinates, before anything is sent.

Replicas never refuse a write because of a quota, so hints, repairs, restores and the outbox's deliveries always pass.
"""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from math import inf
from weakref import WeakValueDictionary

from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.coordination.reading.sizes import ValueSizes
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.history import Author
from kvstore.cluster.model.operations import AtomicOperation, Operations
from kvstore.cluster.model.requests import OverQuota, ReplicasUnavailable, WriteOk
from kvstore.cluster.quotas.forecast import Forecaster, Stored
from kvstore.cluster.quotas.ledger import WAIT_SHARE, Charge, QuotaLedger

LOOKUP_SHARE = 0.15
"""The fraction of a request's timeout that each lookup of its keys may take."""


class QuotaGuard:
    """The caller must finish each charge that it gets."""

    def __init__(
        self, services: NodeServices, coordinator: Coordinator, sizes: ValueSizes, ledger: QuotaLedger
    ) -> None:
        self._services = services
        self._forecaster = Forecaster(services, coordinator, sizes, ledger)
        self._now_s = services.context.clock.monotonic_s
        self.ledger = ledger
        self._hinted: WeakValueDictionary[bytes, Charge] = WeakValueDictionary()
        """The charge of each key's last stranded put, for as long as the ledger holds it."""

    def try_admit(self, operations: Operations, author: Author | None) -> Charge | None:
        """Admit a request if what this node has in memory shows that it fits."""
        return self.ledger.try_charge(self._forecaster.growth(operations, self._forecaster.cached(operations), author))

    async def admit(
        self,
        operations: Operations,
        level: Level,
        timeout_s: float,
        author: Author | None,
        has_earlier_outcome: Callable[[], Awaitable[bool]],
    ) -> Charge | OverQuota | ReplicasUnavailable:
        """Decide about a request that try_admit() did not admit."""
        look_up = partial(self._forecaster.look_up, operations, level, timeout_s * LOOKUP_SHARE)
        growth = self._forecaster.growth(operations, await look_up(quorum=False), author)
        verdict = self.ledger.try_charge(growth) or await self.ledger.charge(growth, timeout_s * WAIT_SHARE)
        if isinstance(verdict, Charge):
            return verdict
        found = await look_up(quorum=True)  # The nearest replica may have missed the value that the request replaces.
        verdict = self.ledger.decide(self._forecaster.growth(operations, found, author))
        if isinstance(verdict, Charge):
            return verdict
        if _fails_anyway(operations, found) or await has_earlier_outcome():
            return Charge()
        self.ledger.note_refusal(verdict)
        return verdict

    def finish(self, charge: Charge, key: bytes, operation: AtomicOperation, outcome: object) -> None:
        """Finish the charge of a request, given its first operation.

        If a put's only copy is a hint here, the charge lasts until the value is delivered, expires or is replaced.
        """
        if not (type(outcome) is WriteOk and outcome.hinted and self._is_unreachable(key)):
            charge.finish()
            return
        if (replaced := self._hinted.get(key)) is not None:
            replaced.finish()
        self._hinted[key] = charge
        expires_s = self._now_s() + operation.ttl_ms / 1000 if operation.ttl_ms else inf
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
