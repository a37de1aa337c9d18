"""Compares and copies the policies under a prefix, for `kvstore copy --policies`.

Policies are copied after the keys, because the source may hold values that are older and larger than its size limits.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from math import inf
from operator import gt
from typing import NamedTuple

from kvstore.api.rules.policy_warnings import LOSS_CODE, describe_losses
from kvstore.cluster.model.policies import POLICIES_MAX, Policy, PolicyTable
from kvstore.cluster.model.policy_loss import PolicyLoss, replacement_losses
from kvstore.cluster.model.policy_overlap import (
    ASSUMED_N,
    OVERLAP_ADVICE,
    broken_overlaps,
    describe_overlaps,
)
from kvstore.cluster.model.policy_settings import SETTINGS
from kvstore.errors import ConditionFailed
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
    """Return the policies that differ, and record them in the report."""
    return _compare(source.prefix.encode(), await source.policies(), await target.policies(), report)


def _compare(
    prefix: bytes, source_table: PolicyTable, target_table: PolicyTable, report: CopyReport
) -> list[PolicyChange]:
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


def _in_safe_order(changes: list[PolicyChange], table: PolicyTable) -> list[PolicyChange]:
    """Order the changes so that no key's history falls under a lower limit for a moment, which would discard it.

    New limits begin with the longest prefix, and old ones then end with the shortest. Removals that cannot trim a
    history come first if the table needs their room.
    """
    lacks_room = len(table.by_prefix) + sum(not change.found for change in changes) > POLICIES_MAX

    def rank(change: PolicyChange) -> tuple[int, int]:
        if change.wanted:
            return (1, -len(change.prefix)) if change.wanted.keep_versions else (2, len(change.prefix))
        prefix = change.prefix.encode()
        may_trim = table.by_prefix[prefix].keep_versions and prefix and table.policy_of(prefix[:-1]).keep_versions
        return 0 if lacks_room and not may_trim else 2, len(change.prefix)

    return sorted(changes, key=rank)


def _after(table: PolicyTable, changes: list[PolicyChange]) -> PolicyTable:
    changed = table.by_prefix | {change.prefix.encode(): change.wanted for change in changes}
    return PolicyTable({prefix: policy for prefix, policy in changed.items() if policy})


def _losses(table: PolicyTable, changes: list[PolicyChange]) -> dict[bytes, PolicyLoss]:
    return replacement_losses(table, _after(table, changes), (change.prefix.encode() for change in changes))


class PolicyCopier:
    """Gives a target store the policies of the source. Its methods raise KvstoreError."""

    def __init__(
        self, source: CopySource, target: StoreEndpoint, report: CopyReport, *, deletes: bool, accepts_loss: bool
    ) -> None:
        """Prepare to copy.

        If `deletes` is True, the target gives up whatever the source lacks, including the policies that only it has.
        Otherwise it loses no history and no setting of its own, unless `accepts_loss` is True.
        """
        self._source = source
        self._target = target
        self._report = report
        self._deletes = deletes
        self._accepts_loss = accepts_loss
        self._lock = asyncio.Lock()
        self._copied: dict[bytes, Policy] = {}
        """The target's policies that this run has seen in the source too. They follow the source's later changes."""
        self._refusal: str | None = None
        """Why the pending changes may not be made."""

    async def require_no_loss(self) -> None:
        """Raise ConditionFailed if the pending changes would be refused. Call this before anything is copied."""
        await self.pending()
        self._raise_refusal("Nothing was copied")

    def _raise_refusal(self, effect: str) -> None:
        if self._refusal:
            detail = f"Confirmation required. {self._refusal} {effect}. To go ahead, add --accept-loss."
            raise ConditionFailed(detail, code=LOSS_CODE)

    async def pending(self) -> list[PolicyChange]:
        """Return the changes that the target needs, in the order in which to make them."""
        report, prefix = self._report, self._source.prefix.encode()
        source_table, table = await self._source.policies(), await self._target.policies()
        changes = _compare(prefix, source_table, table, report)
        report.kept_policies = [change.prefix for change in changes if not (change.wanted or self._deletes)]
        for kept in report.kept_policies:
            del report.different_policies[kept]
        changes = [change for change in changes if change.prefix in report.different_policies]
        self._refusal = await self._find_refusal(table, changes) if changes and not self._accepts_loss else None
        wanted = source_table.by_prefix | policies_under(prefix, source_table)
        self._copied = {
            other: policy
            for other, policy in table.by_prefix.items()
            if other in wanted and policy in (wanted[other], self._copied.get(other))
        }
        return _in_safe_order(changes, table)

    async def _find_refusal(self, table: PolicyTable, changes: list[PolicyChange]) -> str | None:
        followed = {prefix: loss.id for prefix, loss in _losses(PolicyTable(self._copied), changes).items()}
        losses = {prefix: loss for prefix, loss in _losses(table, changes).items() if loss.id != followed.get(prefix)}
        if losses and not self._deletes:
            return f"The policies of FROM would replace those of TO. {describe_losses(losses)}"
        after = _after(table, changes)
        changed = [change.prefix.encode() for change in changes if change.wanted]
        if not any(policy.r or policy.w for policy in map(after.policy_of, changed)):
            return None
        if not (n := await self._target.replica_count()):  # Such a store is always strong.
            return None
        counts = await self._source.replica_count() or ASSUMED_N, n
        if broken := [each for each in broken_overlaps(after, *counts) if each.prefix in changed]:
            return f"TO has more replicas than FROM. {describe_overlaps(broken, *counts)}. {OVERLAP_ADVICE}."
        return None

    async def apply(self, changes: list[PolicyChange], timeout_s: float = ATTEMPT_TIMEOUT_S) -> None:
        """Make the changes in the target, without retries."""
        self._raise_refusal("The policies were not copied")
        if changes and isinstance(self._source, StoreEndpoint) and self._source.after_read:
            await self._source.after_read([], True)  # A source that was replaced must not remove the target's policies.
        for change in changes:
            await self._target.write_policy(change.prefix, change.wanted, timeout_s)
            self._copied = _after(PolicyTable(self._copied), [change]).by_prefix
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
        await self.copy(lambda change: change.raises_limit and not self._refusal)
