"""Applies the steps of a rollback in batches. Each write requires the planned version, so it can be retried."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Iterable, Iterator

from kvstore.cli.commands.rollback.plan import PlannedWrite
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.client.async_client import AsyncClient
from kvstore.client.methods.batches import BYTES_PER_BATCH
from kvstore.errors import KvstoreError, NotAllowed, OutcomeUnknown, Unavailable, VersionMismatch
from kvstore.values import Delete, Put

KEYS_PER_BATCH = 100
"""Each write with history is a transaction, so a larger batch would hold up other clients."""
RETRY_S = 0.5
EXPIRY_TOLERANCE_S = 5.0
"""How far the expiry of a restored value may be from the planned one. A TTL starts only when its write is applied."""


class Writer:
    """Applies a plan, and records the outcome for each key."""

    def __init__(self, total: int, give_up_after_s: float) -> None:
        self._total = total
        self._give_up_after_s = give_up_after_s
        self.done = Counter[str]()
        """The number of applied steps for each action, and under "expired" those that had nothing left to do."""
        self.changed: list[str] = []
        self.rejected: list[str] = []
        self.rejection = ""
        """The error message for the first rejected key."""

    async def apply(self, client: AsyncClient, writes: Iterable[PlannedWrite], progress: ProgressDisplay) -> None:
        """Apply the writes. Raises KvstoreError if a permission is missing, or no write succeeds in time."""
        for batch in _in_batches(writes):
            pending = batch
            deadline_s = time.monotonic() + self._give_up_after_s
            while failed := await self._send(client, pending):
                if len(failed) < len(pending):
                    deadline_s = time.monotonic() + self._give_up_after_s
                elif time.monotonic() > deadline_s:
                    raise failed[0][1]
                pending = [write for write, _ in failed]
                await asyncio.sleep(RETRY_S)
            count = self.done.total() + len(self.changed) + len(self.rejected)
            progress.show(f"rollback: {count:,} of {self._total:,} keys", count, self._total)

    async def _send(self, client: AsyncClient, writes: list[PlannedWrite]) -> list[tuple[PlannedWrite, KvstoreError]]:
        """Send one batch, and return the writes to retry with their errors."""
        operations = [write.operation() for write in writes]
        try:
            results = await client.batch(operations)
        except (Unavailable, OutcomeUnknown) as error:
            return [(write, error) for write in writes]
        failed: list[tuple[PlannedWrite, KvstoreError]] = []
        for write, operation, result in zip(writes, operations, results, strict=True):
            if isinstance(result, NotAllowed):
                raise result
            if isinstance(result, Unavailable | OutcomeUnknown):
                failed.append((write, result))
            elif isinstance(result, VersionMismatch) and not await _is_applied(client, write):
                self.changed.append(write.step.key)
            elif isinstance(result, KvstoreError) and not isinstance(result, VersionMismatch):
                self.rejected.append(write.step.key)
                self.rejection = self.rejection or result.detail
            elif isinstance(operation, Put):
                self.done["put"] += 1
            else:
                self.done["delete" if write.step.version else "expired"] += 1
        return failed


async def _is_applied(client: AsyncClient, write: PlannedWrite) -> bool:
    """Return True if the key has the planned state, as it does after an attempt whose response was lost."""
    current = await client.get(write.step.key)
    planned = write.operation()
    if current is None or isinstance(planned, Delete):
        return current is None and isinstance(planned, Delete)
    if (current.value, current.content_type) != (planned.value, planned.content_type):
        return False
    if current.expires_in is None or (ttl_s := write.ttl_s()) is None:
        return current.expires_in is None and planned.ttl is None
    return abs(current.expires_in - ttl_s) <= EXPIRY_TOLERANCE_S


def _in_batches(writes: Iterable[PlannedWrite]) -> Iterator[list[PlannedWrite]]:
    batch: list[PlannedWrite] = []
    size = 0
    for write in writes:
        write_size = len(write.step.entry.value or b"") if write.step.entry else 0
        if batch and (len(batch) == KEYS_PER_BATCH or size + write_size > BYTES_PER_BATCH):
            yield batch
            batch, size = [], 0
        batch.append(write)
        size += write_size
    if batch:
        yield batch
