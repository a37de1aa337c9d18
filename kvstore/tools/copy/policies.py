"""Compares and copies the policies under a prefix, for `kvstore copy --policies`.

Policies are copied after the keys, because the source may hold values that are older and larger than its size limits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from math import inf
from operator import gt
from typing import NamedTuple

from kvstore.cluster.model.policies import Policy
from kvstore.cluster.model.policy_settings import SETTINGS
from kvstore.tools.backup.prefix_filter import own_policies, policies_under
from kvstore.tools.copy.backup_source import CopySource
from kvstore.tools.copy.endpoint import ATTEMPT_TIMEOUT_S, StoreEndpoint
from kvstore.tools.copy.report import CopyReport


class PolicyChange(NamedTuple):
    """A prefix whose policy differs between the source (`wanted`) and the target (`found`)."""

    prefix: str
    wanted: Policy | None
    found: Policy | None
    raises_limit: bool
    """Whether the source accepts more or larger values under the prefix than the target does."""

    @property
    def difference(self) -> str:
        """These texts appear as values in the JSON output of `kvstore copy`, so they must not change."""
        if self.wanted is None:
            return "only in the target"
        return "missing in the target" if self.found is None else "other settings"


async def compare_policies(source: CopySource, target: CopySource, report: CopyReport) -> list[PolicyChange]:
    """Return the policies that differ, and record them in the report. Those that only the target has come first."""
    prefix = source.prefix.encode()
    source_table, target_table = await source.policies(), await target.policies()
    wanted = policies_under(prefix, source_table)
    found = own_policies(prefix, target_table)
    if target_table.policy_of(prefix) == wanted.get(prefix):  # The target may inherit it from a shorter prefix too.
        found[prefix] = wanted[prefix]

    def raises_limit(key: bytes) -> bool:
        return any(map(gt, _limits(source_table.policy_of(key)), _limits(target_table.policy_of(key)), strict=False))

    changes = [
        PolicyChange(key.decode(), wanted.get(key), found.get(key), raises_limit(key))
        for key in [*sorted(found.keys() - wanted.keys()), *wanted]
        if wanted.get(key) != found.get(key)
    ]
    report.policies = len(wanted)
    report.different_policies = {change.prefix: change.difference for change in changes}
    return changes


def _limits(policy: Policy) -> list[float]:
    """Return the settings that can refuse a copy's write, which are the size limit and the quota.

    A copy's writes are strong and name no `w`, so they meet any `writes_need`.
    """
    return [getattr(policy, each.field) or inf for each in SETTINGS if each.is_quota or each.unit == "bytes"]


class PolicyCopier:
    """Gives a target store the policies of the source. Its methods raise KvstoreError."""

    def __init__(self, source: CopySource, target: StoreEndpoint, report: CopyReport, *, deletes: bool) -> None:
        """Prepare to copy. If `deletes` is True, the policies that exist only in the target are removed."""
        self._source = source
        self._target = target
        self._report = report
        self._deletes = deletes
        self._lock = asyncio.Lock()

    async def pending(self) -> list[PolicyChange]:
        """Return the changes that the target needs."""
        report = self._report
        changes = await compare_policies(self._source, self._target, report)
        report.kept_policies = [change.prefix for change in changes if not (change.wanted or self._deletes)]
        for prefix in report.kept_policies:
            del report.different_policies[prefix]
        return [change for change in changes if change.prefix in report.different_policies]

    async def apply(self, changes: list[PolicyChange], timeout_s: float = ATTEMPT_TIMEOUT_S) -> None:
        """Make the changes in the target, without retries."""
        if changes and isinstance(self._source, StoreEndpoint) and self._source.after_read:
            await self._source.after_read([], True)  # A source that was replaced must not remove the target's policies.
        for change in changes:
            await self._target.write_policy(change.prefix, change.wanted, timeout_s)
            self._report.different_policies.pop(change.prefix, None)
            self._report.print_line(f"{'set' if change.wanted else 'removed'} the policy of {change.prefix!r} in TO")

    async def copy(self, is_wanted: Callable[[PolicyChange], bool] = lambda _: True) -> None:
        """Make the pending changes, and retry while the target cannot take them."""
        async with self._lock:
            for change in filter(is_wanted, await self.pending()):
                await self._target.retry(partial(self.apply, [change]))

    async def copied_prefixes(self) -> list[bytes]:
        """Return the prefixes of the target's policies that come from the source, or that the copy will remove."""
        prefix = self._source.prefix.encode()
        source_table, target_table = await self._source.policies(), await self._target.policies()
        wanted = policies_under(prefix, source_table)
        return [
            other
            for other, policy in target_table.by_prefix.items()
            if other in wanted
            or (self._deletes and other.startswith(prefix))
            or source_table.by_prefix.get(other) == policy
        ]

    async def raise_limits(self) -> None:
        """Make only the changes that let the target accept more or larger values."""
        await self.copy(lambda change: change.raises_limit)
