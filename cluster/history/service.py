"""Reads the history of keys, compares it with their state at an earlier time, and removes entries."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.history.policies import Policies
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.history import HISTORY_PREFIX, Entry, History, history_key, history_prefix
from kvstore.cluster.model.locks.register import MayBeChanged, NotChanged, RegisterError
from kvstore.cluster.model.requests import (
    ALWAYS,
    Condition,
    ConditionKind,
    Conflict,
    ListOk,
    ListOutcome,
    ListRequest,
    ReadOk,
    ReadRequest,
    WriteOk,
    WriteRequest,
)
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.storage.record import Record

PAGE_BYTES = 4 << 20
"""A page of entries ends after this many bytes of values."""
PAGE_KEYS = 256
READS_AT_ONCE = 16
SWEEP_EVERY_S = 3_600.0
SWEEP_TIMEOUT_S = 10.0


class RollbackStep(NamedTuple):
    """A key whose state differs from that at an earlier time."""

    key: bytes
    version: int | None
    """The key's current version, or None if it is absent."""
    action: str
    """`put` or `delete`, or `unknown` if the history does not reach back that far."""
    entry: Entry | None = None


class HistoryService:
    """All methods raise RegisterError if too few replicas reply."""

    def __init__(
        self,
        services: NodeServices,
        policies: Policies,
        coordinator: Coordinator,
        page: Callable[[ListRequest], Awaitable[ListOutcome]],
    ) -> None:
        self._services = services
        self._policies = policies
        self._coordinator = coordinator
        self._page = page
        self._now_ms = services.context.ballots.now_ms

    async def entries(
        self, key: bytes, below: int, version: int | None, limit: int, timeout_s: float
    ) -> tuple[list[Entry], int] | None:
        """Return a page of entries with their values, and the `below` of the next page or 0.

        A `below` of 0 starts at the newest entry. Return None if the key has no policy and no history.
        """
        current = await self._read(key, timeout_s)  # A history that is read later is at least as new.
        record = await self._read(history_key(key), timeout_s)
        history = History.decode(key, record.value if record else None)
        policy = self._policies.table.policy_of(key)
        if not history.entries and not policy.keep_versions:
            return None
        history, values = history.including(current)
        page: list[Entry] = []
        size = 0
        for entry in history.trimmed(policy, self._now_ms()).entries:
            if (below and entry.version >= below) or version not in (None, entry.version):
                continue
            if len(page) >= limit or size >= PAGE_BYTES:
                return page, page[-1].version
            unsaved = values.get(history.value_key(entry)) if values else None
            found = replace(entry, value=unsaved) if unsaved else await self._with_value(history, entry, timeout_s)
            if found is not None:
                page.append(found)
                size += entry.size or 0
        return page, 0

    async def plan_rollback(
        self, prefix: bytes, at_ms: int, after: bytes, timeout_s: float
    ) -> tuple[list[RollbackStep], bytes | None] | None:
        """Return a page of the steps that bring a prefix back to its state at `at_ms`, and the next `after` if any.

        Return None if no key under the prefix has a policy or a history.
        """
        found = await self._list(history_prefix(prefix), HISTORY_PREFIX + after if after else None, timeout_s)
        if not (after or found.entries or found.next_after or self._policies.table.has_history_under(prefix)):
            return None
        steps: list[RollbackStep] = []
        for first in range(0, len(found.entries), READS_AT_ONCE):
            rows = found.entries[first : first + READS_AT_ONCE]
            histories = [History.decode(b"", row.value) for row in rows]
            planning = [
                self._step(history, at_ms, timeout_s) for history in histories if history.key.startswith(prefix)
            ]
            for step in await asyncio.gather(*planning):
                steps += [step] if step else []
            if sum(step.entry.size or 0 for step in steps if step.entry) >= PAGE_BYTES:
                return steps, rows[-1].key.removeprefix(HISTORY_PREFIX)
        return steps, found.next_after and found.next_after.removeprefix(HISTORY_PREFIX)

    async def _step(self, history: History, at_ms: int, timeout_s: float) -> RollbackStep | None:
        if history.entries[0].time_ms <= at_ms:
            return None
        key = history.key
        current = await self._read(key, timeout_s)
        version = current.version if current is not None and current.value is not None else None
        history = history.trimmed(self._policies.table.policy_of(key), self._now_ms())
        needed = history.rollback_to(at_ms, current, self._now_ms())
        if not isinstance(needed, Entry):
            return needed and RollbackStep(key, version, needed)
        entry = await self._with_value(history, needed, timeout_s)
        return RollbackStep(key, version, "unknown" if entry is None else "put", entry)

    async def remove(self, key: bytes, keep: Callable[[History], History], timeout_s: float) -> int:
        """Remove the entries of a key that `keep` leaves out, and return their number.

        The values go first, so that repeating an interrupted call finds all that remain.
        """
        name = history_key(key)
        while (record := await self._read(name, timeout_s)) is not None and record.value is not None:
            history = History.decode(key, record.value)
            if (kept := keep(history)) == history:
                break
            writes = history.writes_to_keep(kept)
            value = writes.pop(name)
            await for_each_concurrently(list(writes), partial(self._delete, timeout_s), READS_AT_ONCE)
            if await self._write(name, value, Condition(ConditionKind.IF_VERSION, record.version), timeout_s):
                return len(history.entries) - len(kept.entries)
        return 0

    async def run(self) -> None:
        """Regularly remove the old entries of keys that are no longer written. The lowest live member does this."""
        is_alive = self._services.context.transport.is_alive
        while True:
            await asyncio.sleep(SWEEP_EVERY_S)
            is_lowest = not any(
                is_alive(other) for other in self._services.topology().by_node_id if other < self._services.node_id
            )
            if is_lowest and self._policies.table.by_prefix:
                with suppress(RegisterError):
                    await self.sweep()

    async def sweep(self) -> None:
        def trimmed(history: History) -> History:
            return history.trimmed(self._policies.table.policy_of(history.key), self._now_ms())

        after: bytes | None = HISTORY_PREFIX
        while after is not None:
            found = await self._list(HISTORY_PREFIX, after, SWEEP_TIMEOUT_S)
            for row in found.entries:
                if trimmed(history := History.decode(b"", row.value)) != history:
                    await self.remove(history.key, trimmed, SWEEP_TIMEOUT_S)
            after = found.next_after

    async def _with_value(self, history: History, entry: Entry, timeout_s: float) -> Entry | None:
        """Return the entry with its value, or None if the entry has been removed in the meantime."""
        if not entry.has_value_key:
            return entry
        record = await self._read(history.value_key(entry), timeout_s)
        return None if record is None or record.value is None else replace(entry, value=record.value)

    async def _read(self, key: bytes, timeout_s: float) -> Record | None:
        found = await self._coordinator.read(ReadRequest(key, Level.STRONG, self._majority, timeout_s))
        if not isinstance(found, ReadOk):
            raise NotChanged(found)
        return found.record

    async def _list(self, prefix: bytes, after: bytes | None, timeout_s: float) -> ListOk:
        found = await self._page(ListRequest(prefix, after, PAGE_KEYS, True, Level.STRONG, self._majority, timeout_s))
        if not isinstance(found, ListOk):
            raise NotChanged(found)
        return found

    async def _delete(self, timeout_s: float, key: bytes) -> None:
        await self._write(key, None, ALWAYS, timeout_s)

    async def _write(self, key: bytes, value: bytes | None, condition: Condition, timeout_s: float) -> bool:
        request = WriteRequest(key, value, "", Level.STRONG, self._majority, timeout_s, condition)
        outcome = await self._coordinator.write(request)
        if not isinstance(outcome, WriteOk | Conflict):
            raise MayBeChanged(outcome)
        return isinstance(outcome, WriteOk)

    @property
    def _majority(self) -> int:
        return self._services.topology().majority
