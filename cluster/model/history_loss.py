"""Decides whether a policy change discards history or stops recording it."""

from __future__ import annotations

from msgspec import Struct

from kvstore.cluster.model.policies import ENDED_PERIODS_MAX, Policy, PolicyTable


class HistoryLoss(Struct, frozen=True):
    """The settings that apply to a prefix, including inherited ones, before and after such a change."""

    old: Policy
    new: Policy

    @property
    def id(self) -> str:
        """The value with which a caller accepts this loss. It does not match once the limits are different."""
        return "-".join(f"{policy.keep_versions}.{policy.keep_for_ms}" for policy in (self.old, self.new))


def history_loss(before: PolicyTable, after: PolicyTable, prefix: bytes) -> HistoryLoss | None:
    """Compare two tables that differ in the policy of one prefix."""
    old, new = before.policy_of(prefix), after.policy_of(prefix)
    if old.keep_versions:
        ages_sooner = new.keep_for_ms > 0 and not 0 < old.keep_for_ms <= new.keep_for_ms
        is_loss = new.keep_versions < old.keep_versions or ages_sooner
    else:
        is_loss = new.keep_versions > 0 and _may_trim_earlier_history(before, prefix, new)
    return HistoryLoss(old, new) if is_loss else None


def loss_on_removal(table: PolicyTable, prefix: bytes) -> HistoryLoss | None:
    others = dict(table.by_prefix)
    del others[prefix]
    return history_loss(table, PolicyTable(others), prefix)


def _may_trim_earlier_history(table: PolicyTable, prefix: bytes, new: Policy) -> bool:
    """Check the entries that removed policies have left behind, which fall under the limits of a new one."""
    may_have_forgotten_some = len(table.ended) >= ENDED_PERIODS_MAX
    return may_have_forgotten_some or any(
        new.keep_for_ms or new.keep_versions < period.keep_versions
        for period in table.ended
        if period.was_removed and (period.prefix.startswith(prefix) or prefix.startswith(period.prefix))
    )
