"""Applies the steps of a rollback in batches. Each write requires the planned version, so it can be retried."""

from collections import Counter
from collections.abc import Iterable
from functools import partial

from kvstore.api.failures.outages import WRITE_OUTAGES
from kvstore.api.failures.space_advice import for_rollback
from kvstore.cli.commands.rollback.plan import Plan, PlannedWrite
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.client.async_client import AsyncClient
from kvstore.cluster.runtime.workers import in_batches
from kvstore.errors import KvstoreError, NotAllowed, QuotaExceeded, VersionMismatch
from kvstore.tools.bulk_writer import BATCH_BYTES, BulkWriter, Outcome, RetryPolicy, wait_for_freed_space
from kvstore.tools.errors import without_outcome
from kvstore.values import Delete, Put

KEYS_PER_BATCH = 100
"""Each write with history is a transaction, so a larger batch would hold up other clients."""
RETRY_S = 0.5
EXPIRY_TOLERANCE_S = 5.0
"""How far the expiry of a restored value may be from the planned one. A TTL starts only when its write is applied."""


class Writer:
    """Applies a plan, and records the outcome for each key."""

    def __init__(self, plan: Plan, give_up_after_s: float) -> None:
        self._plan = plan
        self._give_up_after_s = give_up_after_s
        self.done = Counter[str]()
        """The number of applied steps for each action, and under "expired" those that had nothing left to do."""
        self.changed: list[str] = []
        self.rejected: list[str] = []
        self.rejection = ""
        """The error message for the first rejected key."""
        self._deferred: set[str] = set()
        """The keys that a quota has refused. They get a second attempt once the other writes have freed space."""
        self._quota_error: QuotaExceeded | None = None

    async def apply(self, client: AsyncClient, progress: ProgressDisplay) -> None:
        """Apply the writes. Raises KvstoreError if a permission is missing, or no write succeeds in time."""
        await self._write(client, self._plan.writes(), progress)
        if self._quota_error:
            await wait_for_freed_space([self._quota_error])
            await self._write(
                client, (each for each in self._plan.writes() if each.step.key in self._deferred), progress
            )

    async def _write(self, client: AsyncClient, writes: Iterable[PlannedWrite], progress: ProgressDisplay) -> None:
        retries = RetryPolicy(WRITE_OUTAGES, self._give_up_after_s, RETRY_S)
        settle = partial(self._settle, client)
        writer = BulkWriter[PlannedWrite, Put | Delete](PlannedWrite.operation, client.batch, settle, retries, RETRY_S)
        total = self._plan.write_count
        for batch in in_batches(writes, PlannedWrite.size, BATCH_BYTES, KEYS_PER_BATCH):
            try:
                await writer.write(batch)
            except KvstoreError as error:
                raise for_rollback(error) from error.__cause__
            count = self.done.total() + len(self.changed) + len(self.rejected)
            progress.show(f"rollback: {count:,} of {total:,} keys", count, total)

    async def _settle(
        self, client: AsyncClient, outcomes: list[Outcome[PlannedWrite, Put | Delete]]
    ) -> list[PlannedWrite]:
        """Record the outcomes. None needs a retry now, because a key that has changed since the plan is skipped."""
        for write, operation, result in outcomes:
            if isinstance(result, NotAllowed):
                raise result
            if isinstance(result, VersionMismatch) and not await _is_applied(client, write):
                self.changed.append(write.step.key)
            elif isinstance(result, QuotaExceeded) and write.step.key not in self._deferred:
                self._deferred.add(write.step.key)
                self._quota_error = result
            elif isinstance(result, KvstoreError) and not isinstance(result, VersionMismatch):
                self.rejected.append(write.step.key)
                self.rejection = self.rejection or without_outcome(for_rollback(result).detail)
            elif isinstance(operation, Put):
                self.done["put"] += 1
            else:
                self.done["delete" if write.step.version else "expired"] += 1
        return []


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
