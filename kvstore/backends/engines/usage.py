"""Measures the usage of an engine. An engine reports no sizes, so every value is fetched."""

import asyncio
from collections.abc import Sequence

from kvstore.api.limits import BATCH_BYTES_MAX
from kvstore.api.rules.usage_scan import UsageScan, UsageScope, names_under
from kvstore.backends import local_ops
from kvstore.backends.engines import layout
from kvstore.backends.engines.calls import EngineCall
from kvstore.backends.engines.reads import FIRST_SCAN_KEYS, SCAN_KEYS_MAX, read_metadata
from kvstore.cluster.model.usage import KeyLayout, UsagePage, UsageQuery
from kvstore.storage.ranges import KeyRange
from kvstore.storage.row_sizes import SizeBlock

_LAYOUT = KeyLayout(layout.RESERVED, layout.LOCK, layout.VOTE, history=())


async def read_usage_page(call: EngineCall, query: UsageQuery) -> UsagePage:
    prefix, _ = local_ops.validate_page_bounds(query.prefix, None)
    quoted_prefix = layout.lock_prefix(query.prefix).removeprefix(layout.LOCK)
    scope = UsageScope.of(prefix)._replace(locks=[names_under(quoted_prefix)])
    scan = UsageScan(query, scope, _LAYOUT, _SizeReader(call).read, call.now_ms())
    return await scan.page(asyncio.get_running_loop().time, call.timeout_s)


class _SizeReader:
    """Fits the number of keys in each scan to the sizes of the values in the previous one."""

    def __init__(self, call: EngineCall) -> None:
        self._call = call
        self._keys_max = FIRST_SCAN_KEYS

    async def read(self, ranges: Sequence[KeyRange], limit: int) -> SizeBlock:
        (keys,) = ranges  # Only histories need several ranges.
        return await self._call.retry(self._scan, keys, limit)

    async def _scan(self, keys: KeyRange, limit: int) -> SizeBlock:
        engine = self._call.engine
        limit = min(limit, self._keys_max)
        self._keys_max = max(1, limit // FIRST_SCAN_KEYS)  # For a retry, in case the response is too large.
        found = await engine.scan(keys.start, keys.end, limit)
        metadata = await read_metadata(engine, found.cells, found.revision)
        rows = [
            (cell.key, len(cell.value), layout.value_metadata(cell, metadata).expires_at_ms) for cell in found.cells
        ]
        largest = max((size for _, size, _ in rows), default=0)
        self._keys_max = max(
            1, min(BATCH_BYTES_MAX // (largest + 1), 2 * limit if found.next else limit, SCAN_KEYS_MAX)
        )
        return SizeBlock(rows, found.next)
