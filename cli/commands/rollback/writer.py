"""Applies the steps of a rollback in batches. Each write requires the planned version, so it can be retried."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Iterable, Iterator

from kvstore.api.limits import TTL_S_MAX, TTL_S_MIN
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.client.async_client import AsyncClient
from kvstore.client.methods.batches import BYTES_PER_BATCH
from kvstore.cluster.runtime.clock import SystemClock
from kvstore.errors import KvstoreError, NotAllowed, OutcomeUnknown, Unavailable, VersionMismatch
from kvstore.values import Delete, Put, RollbackStep

KEYS_PER_BATCH = 100
"""Each write with history is a transaction, so a larger batch would hold up other clients."""
RETRY_S = 0.5


class Writer:
    """Applies a plan, and records the outcome for each key."""

    def __init__(self, total: int, give_up_after_s: float) -> None:
        self._total = total
        self._give_up_after_s = give_up_after_s
        self.done = Counter[str]()
        """The number of applied steps for each action."""
        self.changed: list[str] = []
        self.unknown: list[str] = []
        self.rejected: list[str] = []
        self.rejection = ""
        """The error message for the first rejected key."""

    async def apply(self, client: AsyncClient, steps: Iterable[RollbackStep], progress: ProgressDisplay) -> None:
        """Apply the steps. Raises KvstoreError if a permission is missing, or no write succeeds in time."""
        for batch in _in_batches(steps):
            self.unknown += [step.key for step in batch if step.action == "unknown"]
            pending = [step for step in batch if step.action != "unknown"]
            deadline_s = time.monotonic() + self._give_up_after_s
            while pending and (failed := await self._send(client, pending)):
                if len(failed) < len(pending):
                    deadline_s = time.monotonic() + self._give_up_after_s
                elif time.monotonic() > deadline_s:
                    raise failed[0][1]
                pending = [step for step, _ in failed]
                await asyncio.sleep(RETRY_S)
            count = self.done.total() + len(self.changed) + len(self.unknown) + len(self.rejected)
            progress.show(f"rollback: {count:,} of {self._total:,} keys", count, self._total)

    async def _send(self, client: AsyncClient, steps: list[RollbackStep]) -> list[tuple[RollbackStep, KvstoreError]]:
        """Send one batch, and return the steps to retry with their errors."""
        try:
            results = await client.batch([*map(_operation_of, steps)])
        except (Unavailable, OutcomeUnknown) as error:
            return [(step, error) for step in steps]
        failed: list[tuple[RollbackStep, KvstoreError]] = []
        for step, result in zip(steps, results, strict=True):
            if isinstance(result, NotAllowed):
                raise result
            if isinstance(result, Unavailable | OutcomeUnknown):
                failed.append((step, result))
            elif isinstance(result, VersionMismatch) and not await _is_applied(client, step):
                self.changed.append(step.key)
            elif isinstance(result, KvstoreError) and not isinstance(result, VersionMismatch):
                self.rejected.append(step.key)
                self.rejection = self.rejection or result.detail
            else:
                self.done[step.action] += 1
        return failed


async def _is_applied(client: AsyncClient, step: RollbackStep) -> bool:
    """Return True if the key has the planned state, as it does after an attempt whose response was lost."""
    current = await client.get(step.key)
    if current is None or step.entry is None:
        return current is None and step.entry is None
    return (current.value, current.content_type) == (step.entry.value, step.entry.content_type)


def _operation_of(step: RollbackStep) -> Put | Delete:
    if (entry := step.entry) is None or entry.value is None:
        return Delete(step.key, step.version)
    ttl_s = None
    if entry.expires_at is not None:
        ttl_s = min(max(entry.expires_at.timestamp() - SystemClock().wall_ms() / 1000, TTL_S_MIN), TTL_S_MAX)
    return Put(step.key, entry.value, step.version, ttl=ttl_s, content_type=entry.content_type)


def _in_batches(steps: Iterable[RollbackStep]) -> Iterator[list[RollbackStep]]:
    batch: list[RollbackStep] = []
    size = 0
    for step in steps:
        step_size = len(step.entry.value or b"") if step.entry else 0
        if batch and (len(batch) == KEYS_PER_BATCH or size + step_size > BYTES_PER_BATCH):
            yield batch
            batch, size = [], 0
        batch.append(step)
        size += step_size
    if batch:
        yield batch
