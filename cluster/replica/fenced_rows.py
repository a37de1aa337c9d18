"""Selects the dead rows with fencing tokens for a purge. The collector and all replicas must select the same ones."""

from kvstore.cluster.model.locks.forgetting import RETENTION_MS
from kvstore.cluster.protocol.messages.repair import RetiredFences
from kvstore.cluster.runtime.ballot_clock import BALLOT_MS_SHIFT
from kvstore.storage.ballot import unix_ms_of
from kvstore.storage.engine import DeadRow, StorageEngine

PAGE_ROWS = 1_000
"""The most rows with fencing tokens that one purge of a partition covers. Each may need a read of its lock."""


def retirement_horizon(watermark: int) -> int:
    """Return the highest fencing token that a purge up to this GC watermark may forget."""
    return unix_ms_of(watermark) - RETENTION_MS


async def read_dead_fenced(engine: StorageEngine, hashes: tuple[int, int], watermark: int) -> list[DeadRow]:
    """Return the first expired values, and tombstones that are old enough to be forgotten. Raises StorageError."""
    version_max = watermark - (RETENTION_MS << BALLOT_MS_SHIFT)
    return await engine.dead_fenced(hashes, version_max, unix_ms_of(watermark), PAGE_ROWS)


def is_due(row: DeadRow, watermark: int) -> bool:
    """Return True if the row and its tokens are old enough to be purged. Its locks may still need the tokens."""
    highest_fence = max((row.record.fences or {}).values(), default=0)
    return max(row.promised, row.record.ballot) <= watermark and highest_fence <= retirement_horizon(watermark)


def may_purge(row: DeadRow, watermark: int, retired: RetiredFences) -> bool:
    return is_due(row, watermark) and retired.covers(row.record.fences or {})
