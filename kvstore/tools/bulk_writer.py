"""Writes many keys in batches, for copy, import and rollback.

A write whose outcome is unknown is sent again, so it must be safe to repeat. Copy and rollback make each write
conditional on the version that it replaces, and reread the key after a conflict. An import repeats the same value.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from time import monotonic

from kvstore.errors import KvstoreError, QuotaExceeded

BATCH_BYTES = 2 << 20
"""The most bytes of values in one batch. Larger batches are no faster, and need more memory."""
FREED_SPACE_S = 2.0
"""The quotas of a cluster count freed space within this time."""

type Outcome[Write, Operation] = tuple[Write, Operation, object]
"""A write, the operation that was sent for it, and the operation's result or KvstoreError."""


async def wait_for_freed_space(refusals: Iterable[KvstoreError]) -> None:
    """Wait until the quotas behind these errors have counted all earlier deletes. A file counts them at once."""
    if any(isinstance(error, QuotaExceeded) and error.status is not None for error in refusals):
        await asyncio.sleep(FREED_SPACE_S)


@dataclass(frozen=True)
class RetryPolicy:
    """Which errors are retried, and for how long. By default, none is."""

    transient: tuple[type[KvstoreError], ...] = ()
    timeout_s: float = 0.0
    pause_s: float = 0.0
    on_retry: Callable[[Exception], None] | None = None
    lasting_code: str | None = None
    """The code with which an error of a transient class is not retried."""

    async def run[T](self, attempt: Callable[[], Awaitable[T]], final: tuple[type[Exception], ...] = ()) -> T:
        """Call `attempt` until it succeeds or the timeout expires. The error types in `final` are not retried."""
        deadline_s = monotonic() + self.timeout_s
        while True:
            try:
                return await attempt()
            except self.transient as error:
                if monotonic() > deadline_s or error.code == self.lasting_code or isinstance(error, final):
                    raise
                if self.on_retry:
                    self.on_retry(error)
            await asyncio.sleep(self.pause_s)


@dataclass(frozen=True)
class BulkWriter[Write, Operation]:
    """Sends batches of writes, and retries those that fail with a transient error."""

    operation_of: Callable[[Write], Operation]
    """Is called for every attempt, so that a retry does not extend a TTL."""
    send: Callable[[Sequence[Operation]], Awaitable[Sequence[object]]]
    """Sends one batch, and returns a result or a KvstoreError for each operation."""
    settle: Callable[[list[Outcome[Write, Operation]]], Awaitable[Iterable[Write]]]
    """Receives the successes and the expected errors of an attempt, and returns the writes to send again."""
    retries: RetryPolicy = RetryPolicy()
    partial_failure_pause_s: float = 0.0
    """The pause after an attempt in which only some of the writes failed."""
    expected: tuple[type[KvstoreError], ...] = (KvstoreError,)
    """The errors that `settle` handles, unless they are transient.

    A write with any other error is sent again, until an attempt settles none of the writes.
    """

    async def write(self, batch: Sequence[Write]) -> None:
        """Send a batch until all its writes are settled. Raises KvstoreError if none is settled within the timeout."""
        while batch:
            settled, failed = await self.retries.run(partial(self._attempt, batch))
            batch = [*failed, *await self.settle(settled)]
            if failed:
                await asyncio.sleep(self.partial_failure_pause_s)

    async def _attempt(self, batch: Sequence[Write]) -> tuple[list[Outcome[Write, Operation]], list[Write]]:
        """Return the outcomes to settle and the writes to retry. If all writes must be retried, raise their error."""
        operations = [self.operation_of(write) for write in batch]
        settled: list[Outcome[Write, Operation]] = []
        failed: list[tuple[Write, KvstoreError]] = []
        for write, operation, result in zip(batch, operations, await self.send(operations), strict=True):
            can_settle = isinstance(result, self.expected) and not isinstance(result, self.retries.transient)
            if isinstance(result, KvstoreError) and not can_settle:
                failed.append((write, result))
            else:
                settled.append((write, operation, result))
        if not settled:
            raise failed[0][1]
        return settled, [write for write, _ in failed]
