"""Counts what a quota would count under a prefix that has none yet, and of which the members keep no tally."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import NamedTuple

from kvstore.cluster.coordination.internal_keys import InternalKeys
from kvstore.cluster.model.history import History, history_prefix
from kvstore.cluster.model.locks.register import NotChanged
from kvstore.cluster.model.policies import PolicyTable
from kvstore.cluster.model.quotas import NOTHING, Usage, history_size, usage_of

PAGE_KEYS = 1_000


class Census(NamedTuple):
    usage: Usage
    is_complete: bool
    """False if the time ran out, or too few replicas replied. The usage is then a lower bound."""


async def take_census(keys: InternalKeys, prefix: bytes, table: PolicyTable, now_ms: int, timeout_s: float) -> Census:
    """List the keys of a prefix and their histories. `table` has the limits under which the histories count."""
    total = NOTHING
    with suppress(TimeoutError, NotChanged):
        async with asyncio.timeout(timeout_s):
            async for page in _pages(keys, prefix, table, now_ms, timeout_s):
                total += page
            return Census(total, is_complete=True)
    return Census(total, is_complete=False)


async def _pages(
    keys: InternalKeys, prefix: bytes, table: PolicyTable, now_ms: int, timeout_s: float
) -> AsyncIterator[Usage]:
    def usage_of_history(history: History) -> Usage:
        policy = table.policy_of(history.key)
        size = history_size(history, policy.keep_versions, policy.keep_for_ms, now_ms)
        return Usage(0, size) if history.key.startswith(prefix) else NOTHING

    after: bytes | None = b""
    while after is not None:
        found = await keys.page(prefix, after or None, timeout_s, limit=PAGE_KEYS, values=False, start=b"\1")
        yield sum((usage_of(row.key, row.size) for row in found.entries), NOTHING)
        after = found.next_after
    after = b""
    while after is not None:
        found = await keys.page(history_prefix(prefix), after or None, timeout_s)
        yield sum((usage_of_history(History.decode(b"", row.value)) for row in found.entries), NOTHING)
        after = found.next_after
