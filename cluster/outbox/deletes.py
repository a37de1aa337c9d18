"""Keeps a delete later than the weak increments and appends that its node has taken before it.

A strong delete waits for their delivery. A weak delete must work without a majority, so it cancels them instead, once
its tombstone is stored. If it fails, they stay in the outbox.
"""

import asyncio
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ReplicasUnavailable, Unknown, WriteOk, WriteOutcome, WriteRequest
from kvstore.cluster.outbox.delivery import Delivery
from kvstore.cluster.outbox.progress import DeliveryProgress
from kvstore.cluster.outbox.store import OutboxStore
from kvstore.storage.record import Record

BATCH_WAIT_S = 0.5
"""How long a weak delete waits for a running delivery of its key. Withdrawing that also delays its other keys."""
Write = Callable[[WriteRequest], Awaitable[WriteOutcome]]


class OrderedDeletes:
    def __init__(
        self,
        services: NodeServices,
        store: OutboxStore,
        delivery: Delivery,
        progress: DeliveryProgress,
        write_above: Callable[[int], int],
    ) -> None:
        self._services = services
        self._store = store
        self._delivery = delivery
        self._progress = progress
        self._write_above = write_above
        self._now_s = services.context.clock.monotonic_s

    async def delete(self, request: WriteRequest, write: Write) -> WriteOutcome:
        """Delete a key with `write`, so that none of its present changes takes effect afterwards."""
        if request.level is Level.STRONG:
            left_s = await self._progress.wait_for_keys([request.key], request.timeout_s)
            return (
                left_s if isinstance(left_s, ReplicasUnavailable) else await write(replace(request, timeout_s=left_s))
            )
        if (outbox := self._store.by_key.get(request.key)) and outbox.changes:
            return await self._delete_and_cancel(request, write)
        return await write(self._after_deliveries(request))

    async def _delete_and_cancel(self, request: WriteRequest, write: Write) -> WriteOutcome:
        key, deadline_s = request.key, self._now_s() + request.timeout_s
        with self._delivery.holding(key) as numbers:
            await self._delivery.finish_or_withdraw(key, min(BATCH_WAIT_S, request.timeout_s / 4))
            outcome = await write(self._after_deliveries(replace(request, timeout_s=deadline_s - self._now_s())))
            if not isinstance(outcome, WriteOk):
                return outcome
            self._delivery.cancel(key, numbers, Record(outcome.version, outcome.version, True, None))
        if await self._is_durable_by(deadline_s):
            return outcome
        return Unknown(request.needed, outcome.acks, outcome.replicas, outcome.version)

    def _after_deliveries(self, request: WriteRequest) -> WriteRequest:
        """Put a weak delete above the key's last delivery, whose version may come from a clock that is ahead."""
        outbox = self._store.by_key.get(request.key)
        if (delivered := outbox.start_from(None) if outbox else None) is None:
            return request
        return replace(request, above=max(request.above, self._write_above(delivered.version)))

    async def _is_durable_by(self, deadline_s: float) -> bool:
        commits, is_durable = self._services.commits, asyncio.Event()
        commits.on_durable(commits.ticket, is_durable.set)
        try:
            await asyncio.wait_for(is_durable.wait(), deadline_s - self._now_s())
        except TimeoutError:
            return is_durable.is_set()
        return True
