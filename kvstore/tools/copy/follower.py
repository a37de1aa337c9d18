"""Keeps the target of a copy up to date with the source until it is asked to finish (`kvstore copy --follow`).

A watch event only names a key. The value is read from the source after the event, and a key is never in two batches at
once. So events may be late or duplicated, and an older value never replaces a newer one.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from itertools import islice
from math import inf
from time import monotonic

from kvstore.api.failures.outages import OUTAGES
from kvstore.api.rules.policy_warnings import LOSS_CODE
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.errors import ConditionFailed, KvstoreError, NotAllowed, Unavailable
from kvstore.tools.bulk_writer import wait_for_freed_space
from kvstore.tools.copy.change_tracker import ChangeTracker
from kvstore.tools.copy.copier import CONCURRENT_BATCHES, Copier
from kvstore.tools.copy.endpoint import REJECTIONS, StoreEndpoint
from kvstore.tools.copy.lag import ReplicationLag
from kvstore.tools.copy.pairs import CHUNK_BYTES, KeyPair
from kvstore.tools.copy.policies import PolicyChange, PolicyCopier
from kvstore.tools.copy.report import REFUSED_MAX, is_too_large
from kvstore.tools.copy.target_guard import TargetGuard
from kvstore.tools.errors import is_token_rejected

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
"""A cluster with members down can reject policies. Keys wait during an attempt, so attempts are short and rare."""
REFUSED_RETRY_S = 2.0
REFUSED_RETRY_SHARE = 0.2
"""Retries that the target refuses again take at most about this fraction of the time, because new changes wait."""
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
        self._has_announced_refusals = False
        self._next_retry_s = -inf
        self._synced_s = -inf
        self.lag = ReplicationLag(source, copier.target)

    @property
    def has_caught_up(self) -> bool:
        is_refused = self.report.has_refusals or self._copier.target.last_retry_s > self._synced_s
        return self._has_caught_up and not (is_refused or self._has_announced_refusals or self._guard.is_in_doubt)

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
        await self._retry_all_refused()
        if self._copier.policies:
            await self._copier.policies.copy()

    async def _follow(self) -> None:
        report = self.report
        began_s = monotonic()
        reported_until_s = self._changes.reported_until_s
        await self._sync_keys(self._changes.take())
        self._synced_s = monotonic()
        behind_s = self._synced_s - began_s
        await self._retry_some_refused()
        await self._sync_policies()
        is_current = await self._confirm_target() and not self._changes.has_gap and self._policies_copied_s > -inf
        if is_current and not report.has_refusals:
            self.lag.copied_until_s = min(reported_until_s, self._policies_copied_s)
        has_news = not self._has_caught_up or self._has_announced_refusals != report.has_refusals
        if has_news and behind_s < CAUGHT_UP_S and is_current:
            await self._on_caught_up()
            self._has_caught_up = True
            self._announce()
        report.show(f"following: {report.written:,} written, {report.deleted:,} deleted", 0, None)
        await asyncio.sleep(POLL_INTERVAL_S)

    def _announce(self) -> None:
        report = self.report
        self._has_announced_refusals = report.has_refusals
        if kept := report.kept.count:  # Warn now: after the switch it is too late to copy again.
            report.print_line(f"{kept:,} keys exist only in the target and were kept; --delete removes them")
        if kept := len(report.kept_policies):
            report.print_line(f"{kept:,} policies exist only in the target and were kept; --delete removes them")
        if report.invalid_keys:
            report.print_line(f"this copy will fail unless you rename or delete the {report.invalid_keys} in FROM")
        if report.has_refusals:
            count = f"{'more than ' if report.unlisted_refusal else ''}{len(report.refused):,}"
            report.print_line(f"caught up except for {count} refused keys; retrying them and following new changes")
        else:
            report.print_line(
                "caught up; following new changes. To switch to the target, stop the writers, "
                "then press Ctrl-C or send SIGTERM"
            )

    async def _retry_some_refused(self) -> None:
        """Retry the refused keys that have waited longest, and pause if the target accepts none of them."""
        report, began_s = self.report, monotonic()
        if (count := len(report.refused)) and began_s >= self._next_retry_s:
            await self._sync_keys({*islice(report.refused, KEYS_MAX)})
            if len(report.refused) >= count:
                self._next_retry_s = began_s + max(REFUSED_RETRY_S, (monotonic() - began_s) / REFUSED_RETRY_SHARE)
        self._changes.has_gap |= self._can_list_more_refusals()

    async def _retry_all_refused(self) -> None:
        """Make the last attempt for each refused key. Raise the target's error if too many remain to be listed."""
        report = self.report
        while report.has_refusals:
            await wait_for_freed_space(report.refused.values())
            await self._sync_keys({*report.refused})
            if not self._can_list_more_refusals():
                break
            self._changes.has_gap = True
            await self._compare()
        if report.unlisted_refusal:
            raise report.unlisted_refusal

    def _can_list_more_refusals(self) -> bool:
        return self.report.unlisted_refusal is not None and len(self.report.refused) < REFUSED_MAX / 2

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
        if error := await _apply_each(policies, changes):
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
            self.report.forget_refusals()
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

    async def _sync_keys(self, keys: set[str], *, may_defer: bool = True) -> None:
        """Copy the current state of keys. Those that meet a full quota are written last, when there may be room."""
        deferred: set[str] = set()

        def parts() -> Iterator[list[str]]:
            while keys:
                yield [keys.pop() for _ in range(min(len(keys), self._batch_size))]

        async def sync(batch: list[str]) -> None:
            try:
                found = await self._copier.target.read(batch)
            except NotAllowed as error:
                if is_token_rejected(error):
                    raise
                for key in batch:
                    self.report.record_refusal(key, error)
                return
            pairs = [KeyPair(key, wanted, found[key]) for key, wanted in (await self._source.read([*found])).items()]
            deferred.update(await self._sync_batch(pairs, may_defer))
            keys.update(set(batch).difference(pair.key for pair in pairs))  # A read may return only some of its keys.

        while keys:
            await for_each_concurrently(parts(), sync, CONCURRENT_BATCHES)
        if deferred:
            await self._sync_keys(deferred, may_defer=False)

    async def _sync_batch(self, pairs: list[KeyPair], may_defer: bool) -> set[str]:
        """Write the keys that need it, and return those that were deferred."""
        size = sum(item.size for pair in pairs for item in (pair.wanted, pair.found) if item)
        keys_that_fit = 2 * CHUNK_BYTES * len(pairs) // (size + 1)
        self._batch_size = max(KEYS_MIN, min(4 * self._batch_size, KEYS_MAX, keys_that_fit))
        writes = []
        for pair in pairs:
            if pair.difference or pair.has_ttl:  # A renewal may be too small to count as a difference.
                writes.append(pair)
            else:
                self.report.refused.pop(pair.key, None)
        return {*await self._copier.write(writes, may_defer=may_defer)}


async def _apply_each(policies: PolicyCopier, changes: list[PolicyChange]) -> KvstoreError | None:
    """Make the changes that the target accepts now, and return its error for one of the others."""
    refusal: KvstoreError | None = None
    is_member_down = False
    for change in changes:
        if is_member_down and not change.raises_limit:  # A higher quota needs fewer members.
            continue
        try:
            await policies.apply([change], POLICY_TIMEOUT_S)
        except Unavailable as error:
            refusal, is_member_down = error, True
        except OUTAGES as error:
            return error
        except ConditionFailed as error:
            if error.code != LOSS_CODE:
                raise
            return error
        except REJECTIONS as error:
            if is_token_rejected(error) or error.code == "bad-file":  # The guards handle a file that was replaced.
                raise
            refusal = error
    return refusal


async def checking_during(work: Callable[[], Awaitable[None]], checks: Sequence[Callable[[], Awaitable[None]]]) -> None:
    """Run `work`, and repeat each check until it ends. The error of a check cancels the work."""

    async def repeat(check: Callable[[], Awaitable[None]]) -> None:
        while True:
            await asyncio.sleep(IDLE_CHECK_S)
            await check()

    tasks = [asyncio.ensure_future(coroutine) for coroutine in (work(), *map(repeat, checks))]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        done.pop().result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
