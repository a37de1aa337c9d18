"""Deletes the history entries that have exceeded a limit, in the background, so that no write has to.

Readers already leave such entries out, so that work only frees space. It may fail or race with writers at any point.

A sweep also stores the entry of a value that was written while history was off. Otherwise that entry would vanish with
the value, and the entries that it has pushed out would return.
"""

import asyncio
from contextlib import suppress

from kvstore.cluster.coordination.internal_keys import InternalKeys
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.history.policies import Policies
from kvstore.cluster.model.history import History, Writes, history_key, history_prefix
from kvstore.cluster.model.intents import OUTCOME_RETENTION_MS
from kvstore.cluster.model.locks.register import RegisterError
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.storage.live_row import LiveRow

SWEEP_EVERY_MS = 3_600_000
"""How often all histories are checked, for entries that have aged and for the leftovers of a node that crashed."""
CLOCK_CHECK_S = 5.0
"""Entries age by the wall clock, which can jump, so no single timer can wait for the next sweep."""
PAUSE_S = 1.0
"""The pause before requested work, in which the requests of a busy key add up to one."""
DELETES_AT_ONCE = 2
"""The deletions that the background work has in progress. More would compete with the clients' writes."""
TIMEOUT_S = 10.0


class HistoryCleaner:
    def __init__(self, services: NodeServices, policies: Policies, keys: InternalKeys) -> None:
        self._services = services
        self._policies = policies
        self._keys = keys
        self._now_ms = services.context.ballots.cluster_time_ms

    async def run(self) -> None:
        """Do the work that this node's writes and policy changes request. The lowest live member also sweeps."""
        requests = self._policies.cleanup
        swept_ms = self._now_ms()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(CLOCK_CHECK_S):
                    await requests.has_work.wait()
                await asyncio.sleep(PAUSE_S)
            keys, prefixes = requests.take()
            if abs(self._now_ms() - swept_ms) >= SWEEP_EVERY_MS:
                swept_ms = self._now_ms()
                prefixes += [b""] if self._is_lowest_member() and self._policies.table.periods() else []
            for key in keys:
                with suppress(RegisterError):
                    await self.clean(key, TIMEOUT_S, DELETES_AT_ONCE)
            for prefix in prefixes:
                with suppress(RegisterError):
                    await self.sweep(prefix)

    def _is_lowest_member(self) -> bool:
        is_alive = self._services.context.transport.is_alive
        members = self._services.topology().by_node_id
        return not any(is_alive(other) for other in members if other < self._services.node_id)

    def _is_needed(self, history: History) -> bool:
        """The head of an erased history outlives its policy while an idempotency record can hold an erased value."""
        now_ms = self._now_ms()
        coverage = self._policies.table.coverage_of(history.key)
        is_recent = history.since_ms > max(now_ms - OUTCOME_RETENTION_MS, coverage.forgotten_ms(now_ms), 0)
        return is_recent or history.is_needed(coverage, now_ms)

    async def resume(self, prefix: bytes, timeout_s: float) -> None:
        """Start the sweep after a policy change at once if history has been off. The background work completes it."""
        if any(period.was_removed for period in self._policies.table.ended):
            with suppress(RegisterError, TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self.sweep(prefix)

    async def sweep(self, prefix: bytes = b"") -> None:
        """Trim and clean the histories of all keys with a prefix. Raises RegisterError."""
        after = None
        while True:
            found = await self._keys.page(history_prefix(prefix), after, TIMEOUT_S)
            await self._policies.require_current(TIMEOUT_S)
            for row in found.entries:
                history = History.decode(b"", row.value)
                coverage = self._policies.table.coverage_of(history.key)
                kept, values = history, Writes()
                if coverage.keep_versions and history.may_lack_current(coverage, self._now_ms()):
                    current = await self._keys.read(history.key, TIMEOUT_S)
                    kept, values = history.including(current, self._services.context.ballots.now_ms())
                for name, value in values.items():
                    await self._keys.write(name, value, None, TIMEOUT_S)
                if (kept := kept.trimmed(coverage, self._now_ms())) is not history:
                    await self._keys.write(row.key, kept.encode(), row.version, TIMEOUT_S)
                if values or kept.has_leftovers or not self._is_needed(kept):
                    await self.clean(history.key, TIMEOUT_S, DELETES_AT_ONCE)
            if (after := found.next_after) is None:
                return

    async def clean(self, key: bytes, timeout_s: float, at_once: int) -> None:
        """Delete a history's leftovers, and its head if that is no longer needed. Raises RegisterError.

        A name is a leftover if a head that was read after it does not reach it. A writer may store the same name again
        after an erasure, but then with a new version, which the conditional delete leaves alone.
        """

        async def delete(row: LiveRow) -> None:
            await self._keys.write(row.key, None, row.version, timeout_s)

        history, version = await self._keys.read_history(key, timeout_s)
        prefix = history.value_prefix
        after = None
        while True:
            found = await self._keys.page(prefix, after, timeout_s, values=False, end=history.leftovers_end)
            if found.entries:
                end = (await self._keys.read_history(key, timeout_s))[0].leftovers_end
                await for_each_concurrently([row for row in found.entries if row.key < end], delete, at_once)
            if (after := found.next_after) is None:
                break
        is_needed = self._is_needed(history)
        if version and (history.has_leftovers or not is_needed):
            head = history.cleaned().encode() if is_needed else None
            await self._keys.write(history_key(key), head, version, timeout_s)
