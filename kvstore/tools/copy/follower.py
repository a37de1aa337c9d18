"""Keeps the target of a copy up to date with the source until it is asked to finish (`kvstore copy --follow`).

A watch event only names a key. The value is read from the source after the event, and a key is never in two batches at
once. So events may be late or duplicated, and an older value never replaces a newer one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from math import inf
from time import monotonic
from typing import Any

from kvstore.api.failures.outages import OUTAGES
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.tools.copy.change_tracker import ChangeTracker
from kvstore.tools.copy.copier import CONCURRENT_BATCHES, Copier
from kvstore.tools.copy.endpoint import StoreEndpoint
from kvstore.tools.copy.lag import ReplicationLag
from kvstore.tools.copy.pairs import CHUNK_BYTES, KeyPair
from kvstore.tools.copy.report import is_too_large
from kvstore.tools.copy.target_guard import TargetGuard

KEYS_MIN = 2
"""The initial and minimum number of keys that are read in one batch."""
KEYS_MAX = 500
"""The maximum number of keys that are read in one batch. Large values make the batch smaller."""
POLL_INTERVAL_S = 0.05
SYNC_INTERVAL_S = 0.5
"""How often the keys that have changed are copied while all keys are being compared.

Copying even one changed key takes several requests, so it is cheaper to collect many keys first.
"""
POLICY_INTERVAL_S = 0.5
"""How often the policies are compared, because a watch does not report their changes."""
POLICY_TIMEOUT_S = 2.0
POLICY_RETRY_S = 10.0
"""A cluster rejects policies while a member is down. Keys wait during an attempt, so attempts are short and rare."""
TARGET_INTERVAL_S = 0.5
"""How often the copy confirms that the target still has its keys. The lag falls only then."""
IDLE_CHECK_S = 5.0
"""How often a copy that is idle or waits for one store checks both. This suffices to learn of each replaced node."""
CAUGHT_UP_S = 2.0
"""`copy --follow` reports that the target has caught up once copying all newly changed keys takes less than this."""
GRACE_S = 1.0
"""How long `copy --follow` may keep double-checking keys after the user has asked it to finish.

The time is short, because applications have stopped writing and are waiting to switch to the target.
"""


class Follower:
    """Copies a store and then applies its changes to the target continuously. It raises the same errors as Copier."""

    def __init__(
        self, source: StoreEndpoint, copier: Copier, guard: TargetGuard, on_caught_up: Callable[[], Awaitable[None]]
    ) -> None:
        self._guard = guard
        self._confirmed_s = -inf
        self._on_caught_up = on_caught_up
        self._source = source
        self._copier = copier
        self.report = copier.report
        self._changes = ChangeTracker(source)
        self._batch_size = KEYS_MIN
        self._finish_requested_s = inf
        self._policies_copied_s = -inf if copier.policies else inf
        """The monotonic time at which the target was last known to have the source's policies."""
        self._next_policy_check_s = -inf
        self._has_caught_up = False
        self.lag = ReplicationLag(source, copier.target)

    @property
    def has_caught_up(self) -> bool:
        return self._has_caught_up and not self._guard.is_in_doubt

    def finish(self) -> None:
        """Make run() return as soon as the target has every write that the source has acknowledged so far."""
        self._finish_requested_s = monotonic()

    async def run(self, on_target_changed: Callable[[], Awaitable[None]]) -> None:
        """Copy all keys, check them, and then apply changes until finish() is called.

        If the target loses data, call `on_target_changed` and start over.
        """

        async def start_over() -> None:
            self._has_caught_up = False
            if self._copier.policies:
                self._policies_copied_s = self._next_policy_check_s = -inf
            await on_target_changed()

        async with self._changes:
            await self._guard.run(self._copy_and_follow, start_over)

    async def _copy_and_follow(self) -> None:
        changes = self._changes
        if await self._copier.copy():
            await self._compare()
        while self._finish_requested_s == inf:
            await (self._compare() if changes.has_gap else self._follow())
        await changes.catch_up()
        if changes.has_gap:
            await self._compare()
        await self._sync_keys(changes.take())
        if self._copier.policies:
            await self._copier.policies.copy()

    async def _follow(self) -> None:
        report = self.report
        began_s = monotonic()
        reported_until_s = self._changes.reported_until_s
        await self._sync_keys(self._changes.take())
        behind_s = monotonic() - began_s
        await self._sync_policies()
        is_current = await self._confirm_target() and not self._changes.has_gap and self._policies_copied_s > -inf
        if is_current and not report.refused:
            self.lag.copied_until_s = min(reported_until_s, self._policies_copied_s)
        if not self._has_caught_up and behind_s < CAUGHT_UP_S and is_current:
            await self._on_caught_up()
            self._has_caught_up = True
            if kept := report.kept.count:  # Warn now: after the switch it is too late to copy again.
                report.print_line(f"{kept:,} keys exist only in the target and were kept; --delete removes them")
            if kept := len(report.kept_policies):
                report.print_line(f"{kept:,} policies exist only in the target and were kept; --delete removes them")
            exception = f" except for {len(report.refused):,} refused keys" if report.refused else ""
            report.print_line(
                f"caught up{exception}; following new changes. To switch to the target, stop the writers, "
                "then press Ctrl-C or send SIGTERM"
            )
        report.show(f"following: {report.written:,} written, {report.deleted:,} deleted", 0, None)
        await asyncio.sleep(POLL_INTERVAL_S)

    async def _confirm_target(self) -> bool:
        """Return True if a check was due, and has shown that the target still has the copied keys."""
        is_due = (
            monotonic() > self._confirmed_s + TARGET_INTERVAL_S or self._confirmed_s < self._policies_copied_s < inf
        )
        if self._has_caught_up and not is_due:
            return False
        try:
            await self._guard.confirm()
        except OUTAGES:  # An idle copy waits for a store that is down.
            return False
        finally:
            self._confirmed_s = monotonic()
        return True

    async def _sync_policies(self) -> None:
        """Copy the policies that differ. If the target cannot take them now, the keys must not wait for it."""
        policies = self._copier.policies
        began_s = monotonic()
        if policies is None or began_s < self._next_policy_check_s:
            return
        if changes := await policies.pending():
            # A new size limit must follow the larger values that the source accepted before it.
            await self._changes.catch_up()
            if self._changes.has_gap:
                return
            too_large = {key for key, error in self.report.refused.items() if is_too_large(error)}
            await self._sync_keys(self._changes.take() | too_large)
            changes = [change for change in await policies.pending() if change in changes]
        try:
            await policies.apply(changes, POLICY_TIMEOUT_S)
        except OUTAGES as error:
            self.report.print_line(f"cannot copy the policies yet, and will retry: {error}")
            self._next_policy_check_s = monotonic() + POLICY_RETRY_S
        else:
            self._policies_copied_s = began_s
            self._next_policy_check_s = monotonic() + POLICY_INTERVAL_S

    async def _compare(self) -> None:
        """Compare all keys of source and target and fix the differences, while continuing to copy newly changed keys.

        The comparison must run to its end only if the watch on the source missed events. Otherwise it is a precaution
        that finish() may cut short.
        """
        is_needed = self._changes.has_gap
        self._changes.has_gap = False
        if is_needed:
            self._has_caught_up = False
            self.report.print_line("some changes in the source may have been missed; comparing every key")
            self.report.refused.clear()
        differing: set[str] = set()
        syncing = asyncio.ensure_future(self._sync_keys(self._changes.take()))
        next_sync_s = monotonic() + SYNC_INTERVAL_S
        try:
            async for pairs in self._copier.differing("checking"):
                differing.update(pair.key for pair in pairs)
                if len(differing) >= KEYS_MAX or (syncing.done() and monotonic() > next_sync_s):
                    await syncing  # Only one task copies at a time, so that no key is in two batches at once.
                    syncing = asyncio.ensure_future(self._sync_keys(self._changes.take() | differing))
                    differing.clear()
                    next_sync_s = monotonic() + SYNC_INTERVAL_S
                if not is_needed and monotonic() > self._finish_requested_s + GRACE_S:
                    self.report.print_line(
                        f"stopped the check after {self.report.checked:,} keys, to keep the write pause short"
                    )
                    break
            await syncing
        finally:
            syncing.cancel()
            await asyncio.gather(syncing, return_exceptions=True)
        await self._sync_keys(differing)

    async def _sync_keys(self, keys: set[str]) -> None:
        def parts() -> Iterator[list[str]]:
            while keys:
                yield [keys.pop() for _ in range(min(len(keys), self._batch_size))]

        async def sync(batch: list[str]) -> None:
            keys.update(set(batch) - await self._sync_batch(batch))

        while keys:
            await for_each_concurrently(parts(), sync, CONCURRENT_BATCHES)

    async def _sync_batch(self, keys: list[str]) -> set[str]:
        """Copy the current state of keys to the target. Return the keys that were handled, which may be fewer."""
        found = await self._copier.target.read(keys)
        pairs = [KeyPair(key, wanted, found[key]) for key, wanted in (await self._source.read([*found])).items()]
        size = sum(item.size for pair in pairs for item in (pair.wanted, pair.found) if item)
        keys_that_fit = 2 * CHUNK_BYTES * len(pairs) // (size + 1)
        self._batch_size = max(KEYS_MIN, min(4 * self._batch_size, KEYS_MAX, keys_that_fit))
        for pair in pairs:
            self.report.refused.pop(pair.key, None)
        # Keys with a TTL are always written, because a renewal may be too small to count as a difference.
        await self._copier.write([pair for pair in pairs if pair.difference or pair.has_ttl])
        return {pair.key for pair in pairs}


async def checking_during(work: Coroutine[Any, Any, None], checks: Sequence[Callable[[], Awaitable[None]]]) -> None:
    """Run `work`, and repeat each check until it ends. The error of a check cancels the work."""

    async def repeat(check: Callable[[], Awaitable[None]]) -> None:
        while True:
            await asyncio.sleep(IDLE_CHECK_S)
            await check()

    tasks = [asyncio.ensure_future(coroutine) for coroutine in (work, *map(repeat, checks))]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        done.pop().result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
