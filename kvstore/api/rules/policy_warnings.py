"""Describes the effects of a policy change that its author has not asked for."""

from __future__ import annotations

from collections.abc import Iterator

from kvstore.api.bodies.policy_json import settings_json
from kvstore.cluster.model.history_loss import HistoryLoss
from kvstore.cluster.model.policies import NO_POLICY, Policy, PolicyTable, PolicyUpdate
from kvstore.cluster.model.policy_settings import KEEP_VERSIONS_MAX, QUOTA_SETTINGS, SETTINGS

_FIELDS = {setting.name: setting.field for setting in SETTINGS if not setting.is_quota}
_INHERITED_WITH = {setting.name: setting.inherited_with for setting in SETTINGS if setting.inherited_with}
_ADVICE = "To change some settings and keep the others, use `kvstore policy update`."


def policy_warnings(before: PolicyTable, after: PolicyTable, prefix: bytes, change: Policy | PolicyUpdate) -> list[str]:
    given = _given_settings(change)
    return [
        *_side_effects(before, after, prefix, given),
        *_removed_quotas(before, prefix, change),
        *_hidden_by_longer_prefixes(after, prefix, given),
    ]


def loss_warning(loss: HistoryLoss) -> str:
    if not loss.new.keep_versions:
        return (
            "This turns history off, so values that are written from now on cannot be restored. "
            "The recorded history stays until you erase it."
        )
    earlier = (
        f"It now keeps {_retention(loss.old)}"
        if loss.old.keep_versions
        else "The limits also apply to the history that earlier policies have recorded"
    )
    return (
        f"This permanently discards the history beyond the new limits. Each key will keep {_retention(loss.new)}. "
        f"{earlier}."
    )


def _retention(policy: Policy) -> str:
    age = f"for up to {_text(policy, 'keep_for')}" if policy.keep_for_ms else "without a time limit"
    return f"{policy.keep_versions:,} {'version' if policy.keep_versions == 1 else 'versions'} {age}"


def _removed_quotas(before: PolicyTable, prefix: bytes, change: Policy | PolicyUpdate) -> Iterator[str]:
    old = before.by_prefix.get(prefix, NO_POLICY)
    for setting in QUOTA_SETTINGS if isinstance(change, Policy) else ():
        if (limit := getattr(old, setting.field)) and not getattr(change, setting.field):
            yield f"The setting {setting.name} is now off for {prefix.decode()!r}. It was {limit:,}. {_ADVICE}"


def _given_settings(change: Policy | PolicyUpdate) -> set[str]:
    if isinstance(change, PolicyUpdate):
        return {name for name, field in _FIELDS.items() if getattr(change, field) is not None}
    is_implied = change.keep_for_ms and change.keep_versions == KEEP_VERSIONS_MAX
    return {name for name, field in _FIELDS.items() if getattr(change, field)} - {"keep_versions" if is_implied else ""}


def _side_effects(before: PolicyTable, after: PolicyTable, prefix: bytes, given: set[str]) -> Iterator[str]:
    """Describe each setting that has changed although it was not given, or that hides that of a shorter prefix."""
    old, new = before.policy_of(prefix), after.policy_of(prefix)
    for name, field in _FIELDS.items():
        if getattr(old, field) in (0, getattr(new, field)):
            continue
        source = _source(before, prefix, name)
        if source == prefix and name in given:
            continue
        if name == "keep_versions" and not new.keep_versions:
            effect = f"History is now off for {prefix.decode()!r}. The setting keep_versions was {_text(old, name)}"
        else:
            effect = f"The setting {name} is now {_text(new, name)} for {prefix.decode()!r}. It was {_text(old, name)}"
        cause = "" if source == prefix else f" in the policy of {source.decode()!r}, which the new policy hides"
        yield f"{effect}{cause}." + ("" if name in given else f" {_ADVICE}")


def _hidden_by_longer_prefixes(table: PolicyTable, prefix: bytes, given: set[str]) -> Iterator[str]:
    own = table.by_prefix.get(prefix, NO_POLICY)
    for longer in (other for other in table.by_prefix if other != prefix and other.startswith(prefix)):
        for name, field in _FIELDS.items():
            is_different = getattr(own, field) not in (0, getattr(table.by_prefix[longer], field))
            if name in given and is_different and _source(table, longer, name) == longer:
                yield (
                    f"The setting {name} does not apply to {longer.decode()!r}, because the policy of that prefix "
                    f"hides it. There it is {_text(table.by_prefix[longer], name)}."
                )


def _source(table: PolicyTable, key: bytes, name: str) -> bytes:
    """Return the prefix whose policy decides a setting for a key. Both history settings come from one policy."""
    field = _INHERITED_WITH[name]
    deciding = (other for other, policy in table.by_prefix.items() if key.startswith(other) and getattr(policy, field))
    return max(deciding, default=b"")


def _text(policy: Policy, name: str) -> str:
    value = settings_json(policy)[name] or "off"
    return value if isinstance(value, str) else f"{value:,}"
