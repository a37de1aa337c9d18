"""Keeps a weak delete later than the weak increments and appends that its node has taken before it.

The delete must work without a majority, so it cannot wait for their delivery. It cancels them instead, once its
tombstone is stored. If it fails, they stay in the outbox.
"""

import asyncio
from collections.abc import Awaitable, Callable

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.requests import Unknown, WriteOk, WriteOutcome
from kvstore.cluster.outbox.delivery import Delivery
from kvstore.cluster.outbox.store import OutboxStore
from kvstore.storage.record import Record

BATCH_WAIT_S = 0.5
"""How long a weak delete waits for a running delivery of its key. Withdrawing that also delays its other keys."""
type Write = Callable[[int], Awaitable[WriteOutcome]]
"""Stores the tombstone above the given version."""


class OrderedDeletes:
    def __init__(self, services: NodeServices, store: OutboxStore, delivery: Delivery) -> None:
        self._services = services
        self._store = store
        self._delivery = delivery
        self._now_s = services.context.clock.monotonic_s

    async def delete(self, key: bytes, needed: int, timeout_s: float, write: Write) -> WriteOutcome:
        """Delete a key with `write`, so that none of its present changes takes effect afterwards."""
        if not ((outbox := self._store.by_key.get(key)) and outbox.changes):
            return await write(self._delivered_version(key))
        deadline_s = self._now_s() + timeout_s
        with self._delivery.holding(key) as numbers:
            await self._delivery.finish_or_withdraw(key, min(BATCH_WAIT_S, timeout_s / 4))
            outcome = await write(self._delivered_version(key))
            if not isinstance(outcome, WriteOk):
                return outcome
            self._delivery.cancel(key, numbers, Record(outcome.version, outcome.version, True, None))
        if await self._is_durable_by(deadline_s):
            return outcome
        return Unknown(needed, outcome.acks, outcome.replicas, outcome.version)

    def _delivered_version(self, key: bytes) -> int:
        """Return the version of the key's last delivery, which may come from a clock that is ahead."""
        outbox = self._store.by_key.get(key)
        return delivered.version if outbox and (delivered := outbox.start_from(None)) else 0

    async def _is_durable_by(self, deadline_s: float) -> bool:
        commits, is_durable = self._services.commits, asyncio.Event()
        commits.on_durable(commits.ticket, is_durable.set)
        try:
            await asyncio.wait_for(is_durable.wait(), deadline_s - self._now_s())
        except TimeoutError:
            return is_durable.is_set()
        return True
