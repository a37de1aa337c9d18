"""Decides whether a policy change loses history or a setting, and whether the request names that loss.

A request names the values that it gives, and the end of the settings that it removes. It names neither the end of a
setting that it merely leaves out, nor the value of a shorter prefix that takes the place of a removed setting.
"""

from collections.abc import Iterable, Iterator
from zlib import crc32

from msgspec import Struct
from msgspec.structs import replace

from kvstore.cluster.model.consistency import LOCAL, Level
from kvstore.cluster.model.consistency_policies import replica_count
from kvstore.cluster.model.policies import ENDED_PERIODS_MAX, NO_POLICY, Policy, PolicyChange, PolicyTable
from kvstore.cluster.model.policy_settings import KEEP_VERSIONS_MAX, QUOTA_SETTINGS, SETTINGS, SettingValue

ANY_LOSS = "any"
"""The value of `accept_loss` that accepts every loss."""
_HISTORY_SETTINGS = ("keep_versions", "keep_for")
_USUAL_N = (3, 5, 7)
"""Counts are compared for each of these, because a policy outlasts a change of N."""
_WEAKNESS: dict[SettingValue, int] = {0: 0, Level.STRONG: 0, Level.WEAK: 1, Level.EVENTUAL: 2}
"""Ranks the default levels. Without one, the node's default applies, which the removal of a level asks for."""


class PolicyLoss(Struct, frozen=True):
    """What the keys of a prefix lose. `old` and `new` have the inherited settings too, but only the own quota."""

    old: Policy
    new: Policy
    loses_history: bool
    """True if the change discards history or stops recording it."""
    settings: tuple[str, ...]
    """The names of the other settings that end or change although the request does not say so."""
    is_named: bool

    @property
    def id(self) -> str:
        """The value with which a caller accepts this loss. It does not match once the loss is different."""
        parts = [f"{policy.keep_versions}.{policy.keep_for_ms}" for policy in (self.old, self.new)]
        if ended := [(each.name, getattr(self.old, each.field)) for each in SETTINGS if each.name in self.settings]:
            parts.append(f"{crc32(repr(ended).encode()):08x}")
        return "-".join(parts)


def unaccepted_loss(table: PolicyTable, prefix: bytes, change: PolicyChange, accept: str | None) -> PolicyLoss | None:
    """Return the loss for which a change must be refused.

    `accept` is ANY_LOSS, None for the losses that the change names, or else the id of the only acceptable loss.
    """
    loss = None if accept == ANY_LOSS else loss_of(table, prefix, change)
    return None if loss is None or (loss.is_named if accept is None else loss.id == accept) else loss


def loss_of(table: PolicyTable, prefix: bytes, change: PolicyChange) -> PolicyLoss | None:
    return _loss_between(table, table.with_policy(prefix, change, now_ms=0), prefix, change)


def replacement_losses(before: PolicyTable, after: PolicyTable, prefixes: Iterable[bytes]) -> dict[bytes, PolicyLoss]:
    """Return what these prefixes lose if a copy or a restore replaces one table by another."""
    losses = {each: _loss_between(before, after, each, after.by_prefix.get(each, NO_POLICY)) for each in prefixes}
    return {prefix: loss for prefix, loss in losses.items() if loss}


def _loss_between(before: PolicyTable, after: PolicyTable, prefix: bytes, change: PolicyChange) -> PolicyLoss | None:
    """Return what a prefix loses from one table to another, in which `change` has been made to its policy."""
    old, new = _settings_of(before, prefix), _settings_of(after, prefix)
    given = given_settings(change)
    has_fewer = new.keep_versions < old.keep_versions
    ages_sooner = new.keep_for_ms > 0 and not 0 < old.keep_for_ms <= new.keep_for_ms
    if old.keep_versions:
        loses_history = has_fewer or ages_sooner
    else:
        loses_history = new.keep_versions > 0 and _may_trim_earlier_history(before, prefix, new)
    changed = [each.name for each in SETTINGS if getattr(old, each.field) not in (0, getattr(new, each.field))]
    if isinstance(change, Policy):
        # `loses_history` covers the history settings, except for a time limit that ends or gets longer.
        harmless = ("keep_versions", *(("keep_for",) if ages_sooner or not new.keep_versions else ()))
        settings = [name for name in changed if name not in given and name not in harmless]
        is_turned_off_on_request = False
    else:
        settings = [name for name in _weakened_by_inheritance(old, new) if name not in given]
        is_turned_off_on_request = not new.keep_versions
    is_history_named = not loses_history or is_turned_off_on_request or not given.isdisjoint(_HISTORY_SETTINGS)
    if not (loses_history or settings):
        return None
    return PolicyLoss(old, new, loses_history, tuple(settings), is_named=is_history_named and not settings)


def _weakened_by_inheritance(old: Policy, new: Policy) -> Iterator[str]:
    """Yield the consistency settings whose new value asks for less. One that merely ends has no new value."""
    if _WEAKNESS[new.consistency] > _WEAKNESS[old.consistency]:
        yield "consistency"
    for name in ("r", "w", "writes_need"):
        before, after = getattr(old, name), getattr(new, name)
        ends_local = before == LOCAL and after not in (LOCAL, "all")
        if after and (ends_local or any(replica_count(after, n) < replica_count(before, n) for n in _USUAL_N)):
            yield name


def given_settings(change: PolicyChange) -> set[str]:
    """Return the names of the settings to which a change gives a value."""
    given = {each.name for each in SETTINGS if change is not None and getattr(change, each.field)}
    is_implied = isinstance(change, Policy) and change.keep_for_ms and change.keep_versions == KEEP_VERSIONS_MAX
    return given - {"keep_versions"} if is_implied else given


def _settings_of(table: PolicyTable, prefix: bytes) -> Policy:
    own = table.by_prefix.get(prefix, NO_POLICY)
    return replace(table.policy_of(prefix), **{each.field: getattr(own, each.field) for each in QUOTA_SETTINGS})


def _may_trim_earlier_history(table: PolicyTable, prefix: bytes, new: Policy) -> bool:
    """Check the entries that removed policies have left behind, which fall under the limits of a new one."""
    may_have_forgotten_some = len(table.ended) >= ENDED_PERIODS_MAX
    return may_have_forgotten_some or any(
        new.keep_for_ms or new.keep_versions < period.keep_versions
        for period in table.ended
        if period.was_removed and (period.prefix.startswith(prefix) or prefix.startswith(period.prefix))
    )
