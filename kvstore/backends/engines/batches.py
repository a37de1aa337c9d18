"""Splits a batch into chunks that each fit into one commit of the engine, and runs the chunks.

Chunks run concurrently, but operations on the same key run in the order of the batch.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from copy import copy

from kvstore.api.limits import DEFAULT_CONTENT_TYPE
from kvstore.backends.engines.calls import EngineCall, map_concurrently
from kvstore.backends.engines.idempotency import IdempotencyRecord
from kvstore.backends.engines.leases import LeaseCache
from kvstore.backends.engines.transactions import OptimisticTransaction
from kvstore.backends.halving import send_halving_if_too_large
from kvstore.backends.local_ops import BatchItem, ValidatedOp
from kvstore.backends.store import BatchResults
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import AppendAction, PatchAction, SetAction
from kvstore.cluster.model.patches import JSON_TYPE
from kvstore.errors import KvstoreError, OutcomeUnknown, TooLarge, Unavailable

Chunk = tuple[int, ...]
"""The indexes of the batch operations that go into one commit."""
OVERHEAD_WRITES = 2
"""The number of extra keys that each commit of a batch may write to an engine such as etcd.

One is the idempotency record. The other is the marker that lets a watch tell a delete from an expiry.
"""


class EngineBatch:
    """Runs one batch of operations on an engine such as etcd, and collects the result or error of each operation."""

    def __init__(
        self,
        call: EngineCall,
        leases: LeaseCache,
        items: Sequence[BatchItem],
        level: Level,
        idempotency_key: str | None,
        idempotent: bool,
    ) -> None:
        self.call = call
        self.leases = leases
        self.items = items
        self.level = level
        self.idempotency_key = idempotency_key
        self.idempotent = idempotent
        """Whether each commit has an idempotency record even if the caller gave no key."""
        self._steps = {index: item for index, item in enumerate(self.items) if isinstance(item, ValidatedOp)}
        self._results: BatchResults = [None if isinstance(item, ValidatedOp) else item for item in self.items]
        self._failures: list[KvstoreError] = []
        self._has_response = False

    async def run(self) -> BatchResults:
        """Run the batch and return one result per operation. Raise KvstoreError if every chunk failed."""
        for indexes in self._rounds():
            await map_concurrently(self._run_chunk, self._chunks(indexes))
        if self._failures and not self._has_response:
            raise max(self._failures, key=lambda error: isinstance(error, OutcomeUnknown))
        return self._results

    def _rounds(self) -> list[list[int]]:
        """Group the operations into sequential rounds: the first operation on each key, then the second, and so on."""
        seen: Counter[bytes] = Counter()
        rounds = defaultdict(list)
        for index, step in self._steps.items():
            seen[step.key] += 1
            rounds[seen[step.key]].append(index)
        return [*rounds.values()]

    def _chunks(self, indexes: list[int]) -> Iterator[Chunk]:
        engine = self.call.engine
        start, writes, size = 0, OVERHEAD_WRITES, 0
        for end, index in enumerate(indexes):
            step_writes, step_size = _cost(self._steps[index])
            if end > start and (writes + step_writes > engine.writes_max or size + step_size > engine.bytes_max):
                yield tuple(indexes[start:end])
                start, writes, size = end, OVERHEAD_WRITES, 0
            writes += step_writes
            size += step_size
        yield tuple(indexes[start:])

    async def _run_chunk(self, chunk: Chunk) -> None:
        results = await send_halving_if_too_large(self._commit_chunk, chunk)
        for index, result in zip(chunk, results, strict=True):
            self._results[index] = result

    async def _commit_chunk(self, chunk: Sequence[int]) -> BatchResults:
        if self._failures:  # This chunk could overtake an earlier commit whose outcome is unknown.
            detail = "Operation not sent, because an earlier part of the batch failed. Retry the operation."
            return [Unavailable(detail)] * len(chunk)
        chunk_key = self.idempotency_key and f"{self.idempotency_key}\0{chunk[0]}-{chunk[-1]}"
        record = IdempotencyRecord(chunk_key) if chunk_key or self.idempotent else None
        groups = [[self._steps[index]] for index in chunk]
        try:
            results = await OptimisticTransaction(copy(self.call), self.leases, groups, self.level, record).run()
        except TooLarge:  # The engine is configured with lower limits than usual, so the caller splits the chunk.
            raise
        except KvstoreError as error:
            failure = error
            # The caller needs the key of the batch, not that of this commit.
            if isinstance(error, OutcomeUnknown) and "forgotten" not in error.fields:
                failure = self.call.unknown_outcome_error(self.idempotency_key)
                failure.__cause__ = error
            self._failures.append(failure)
            return [failure] * len(chunk)
        self._has_response = True
        return results


def _cost(step: ValidatedOp) -> tuple[int, int]:
    """Return the number of engine keys that an operation touches, and roughly how many bytes it sends."""
    action = step.edit.action
    if isinstance(action, PatchAction):
        action = SetAction(action.value, JSON_TYPE)
    elif not isinstance(action, SetAction | AppendAction):
        action = SetAction(None)
    has_metadata = action.content_type != DEFAULT_CONTENT_TYPE or step.edit.ttl_ms > 0
    keys = 1 + has_metadata + (step.edit.fence is not None)
    return keys, keys * len(step.key) + len(action.value or b"")
