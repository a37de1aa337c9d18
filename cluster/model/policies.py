"""Policies, which turn on history, limit the size of values, set a quota or choose the consistency for a prefix."""

from functools import lru_cache
from operator import attrgetter
from typing import Any

from msgspec import Struct, field, msgpack
from msgspec.structs import asdict, replace

from kvstore.cluster.model.coverage import FOREVER, Coverage, Period
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.policy_settings import (
    CONSISTENCY_SETTINGS,
    KEEP_VERSIONS_MAX,
    QUOTA_SETTINGS,
    SETTINGS,
    SettingValue,
)

POLICIES_KEY = REGISTER_PREFIX + b"policies"
"""The internal key that stores the PolicyTable."""
POLICIES_MAX = 256
ENDED_PERIODS_MAX = 256
"""How many earlier policies the table remembers. A rollback knows less about the time of those that it forgets."""
_coverage_of = lru_cache(1_024)(Coverage.of)
_NO_QUOTA = {setting.field: 0 for setting in QUOTA_SETTINGS}
_quota_limits = attrgetter(*_NO_QUOTA)
_consistency_settings = attrgetter(*(setting.field for setting in CONSISTENCY_SETTINGS))
CHANGE_RETENTION_MS = 720_000
"""How long the table remembers that a prefix's policy changed, which is longer than any write may be retried."""
HISTORY_NEEDS_SPACE = (
    "Disk full: a key with history cannot be deleted, because its history needs space to record the deletion. "
    "Free space with `kvstore history KEY --erase`, or run `kvstore policy remove PREFIX` and then delete the key "
    "outside a transaction"
)


class Policy(Struct, frozen=True, omit_defaults=True):
    """The settings for one prefix, which policy_settings.py describes. A setting of 0 is not set.

    The stored form always has the fields with a default factory, and the others only if they are set. So a policy
    without consistency settings has the same bytes as in the releases before those settings.
    """

    keep_versions: int = field(default_factory=int)
    """The number of history entries of a key, including the current one."""
    keep_for_ms: int = field(default_factory=int)
    """How long an entry is kept after a newer one has replaced it."""
    value_bytes_max: int = field(default_factory=int)
    keys_max: int = field(default_factory=int)
    """This field and the next are the quota."""
    bytes_max: int = field(default_factory=int)
    consistency: SettingValue = 0
    r: SettingValue = 0
    w: SettingValue = 0
    writes_need: SettingValue = 0

    @property
    def has_consistency_settings(self) -> bool:
        return any(_consistency_settings(self))

    @property
    def has_quota(self) -> bool:
        return any(_quota_limits(self))

    def without_quota(self) -> Policy:
        return replace(self, **_NO_QUOTA)

    def with_defaults(self) -> Policy:
        """Keep the highest possible number of versions if the history has only a time limit."""
        return replace(self, keep_versions=KEEP_VERSIONS_MAX) if self.keep_for_ms and not self.keep_versions else self

    def is_too_large(self, value: bytes | None) -> bool:
        return 0 < self.value_bytes_max < len(value or b"")


NO_POLICY = Policy()


class PolicyUpdate(Struct, frozen=True):
    """A change of some settings of a policy. None keeps a setting, and 0 removes it."""

    keep_versions: int | None = None
    keep_for_ms: int | None = None
    value_bytes_max: int | None = None
    keys_max: int | None = None
    bytes_max: int | None = None
    consistency: SettingValue | None = None
    r: SettingValue | None = None
    w: SettingValue | None = None
    writes_need: SettingValue | None = None

    def given(self) -> dict[str, Any]:
        """Return the fields that the update sets or removes."""
        return {name: value for name, value in asdict(self).items() if value is not None}


PolicyChange = Policy | PolicyUpdate | None
"""A Policy replaces all settings of a prefix, and None removes them."""


class PolicyTable(Struct, frozen=True):
    by_prefix: dict[bytes, Policy] = {}
    changed_ms: dict[bytes, int] = {}
    """When the policy of each prefix was last set or removed, if that was recently. A quota does not count."""
    since_ms: dict[bytes, int] = {}
    """Since when each prefix has kept history under its current limits. A stored table can lack this and `ended`."""
    ended: tuple[Period, ...] = ()

    @classmethod
    def decode(cls, value: bytes | None) -> PolicyTable:
        return msgpack.decode(value, type=cls) if value else cls()

    @classmethod
    def starting_at(cls, now_ms: int, by_prefix: dict[bytes, Policy]) -> PolicyTable:
        """Return the table that results from setting these policies in an empty one."""
        changed_ms = {prefix: now_ms for prefix, policy in by_prefix.items() if policy.without_quota() != NO_POLICY}
        since_ms = {prefix: now_ms for prefix, policy in by_prefix.items() if policy.keep_versions}
        return cls(dict(sorted(by_prefix.items())), changed_ms, since_ms)

    def encode(self) -> bytes:
        return msgpack.encode(self)

    def policy_of(self, key: bytes) -> Policy:
        """Return the settings for a key. Each one but the quota comes from the longest prefix that sets it.

        The quotas of all its prefixes apply to a key, and the result has their lowest limits.
        """
        if key.startswith(REGISTER_PREFIX):  # The empty prefix must not match an idempotency record.
            return NO_POLICY
        return _combined(*map(self.by_prefix.__getitem__, sorted(filter(key.startswith, self.by_prefix))))

    def source_of(self, key: bytes, field: str) -> bytes | None:
        """Return the prefix of the policy from which a key gets a setting, or None if no policy sets it."""
        prefixes = filter(key.startswith, self.by_prefix)
        return max((prefix for prefix in prefixes if getattr(self.by_prefix[prefix], field)), default=None)

    def is_size_limit_from(self, prefixes: tuple[bytes, ...], key: bytes) -> bool:
        """Return True if the policy that sets the key's size limit has one of these prefixes."""
        return self.source_of(key, "value_bytes_max") in prefixes

    def quotas(self) -> dict[bytes, Policy]:
        return {prefix: policy for prefix, policy in self.by_prefix.items() if policy.has_quota}

    def history_limits_under(self, prefix: bytes) -> dict[bytes, tuple[int, int]]:
        """Return `keep_versions` and `keep_for_ms` of each policy that keeps the history of keys with this prefix."""
        return {
            other: (policy.keep_versions, policy.keep_for_ms)
            for other, policy in self.by_prefix.items()
            if policy.keep_versions and (other.startswith(prefix) or prefix.startswith(other))
        }

    def periods(self, key: bytes | None = None) -> list[Period]:
        """Return the past and present periods of history, of all prefixes or only those of a key."""
        return [
            *(period for period in self.ended if key is None or key.startswith(period.prefix)),
            *(
                Period(prefix, self._since_ms(prefix), FOREVER, policy.keep_versions, policy.keep_for_ms)
                for prefix, policy in self.by_prefix.items()
                if policy.keep_versions and (key is None or key.startswith(prefix))
            ),
        ]

    def _since_ms(self, prefix: bytes) -> int:
        """A policy that was stored without its start, and has no recent change, counts as having always been there."""
        return self.since_ms.get(prefix, self.changed_ms.get(prefix, -FOREVER))

    def coverage_of(self, key: bytes) -> Coverage:
        return _coverage_of(tuple(self.periods(key)))

    def coverages_under(self, prefix: bytes) -> dict[bytes, Coverage]:
        """Return the coverage of a prefix, and of each longer one that has or had its own history settings."""
        prefixes = {prefix, *(period.prefix for period in self.periods() if period.prefix.startswith(prefix))}
        return {each: self.coverage_of(each) for each in sorted(prefixes)}

    def knows_all_under(self, prefix: bytes, at_ms: int, now_ms: int) -> bool:
        """Return True if Coverage.knows_all_since() is true for every key with this prefix."""
        return all(each.knows_all_since(at_ms, now_ms) for each in self.coverages_under(prefix).values())

    def may_miss_changes_under(self, prefix: bytes, at_ms: int, now_ms: int) -> bool:
        """Return True if Coverage.may_miss_changes() can be true for a key with this prefix."""
        return any(each.may_miss_changes(at_ms, now_ms) for each in self.coverages_under(prefix).values())

    def has_history_under(self, prefix: bytes) -> bool:
        """Return True if the changes of any key with this prefix are recorded."""
        return bool(self.history_limits_under(prefix))

    def _updated(self, prefix: bytes, update: PolicyUpdate) -> Policy | None:
        """Return the prefix's policy after an update, or None if no setting is left.

        A policy with a history setting hides both history settings of shorter prefixes, so it takes over the other one.
        """
        given, effective = update.given(), self.policy_of(prefix)
        hidden = {each.inherited_with for each in SETTINGS if given.get(each.field) and not each.is_quota}
        inherited = {each.field: getattr(effective, each.field) for each in SETTINGS if each.inherited_with in hidden}
        policy = replace(self.by_prefix.get(prefix, NO_POLICY), **inherited | given).with_defaults()
        return None if policy == NO_POLICY else policy

    def with_policy(self, prefix: bytes, change: PolicyChange, now_ms: int) -> PolicyTable:
        policy = self._updated(prefix, change) if isinstance(change, PolicyUpdate) else change
        by_prefix = {other: kept for other, kept in self.by_prefix.items() if other != prefix}
        if policy is not None:
            by_prefix[prefix] = policy
        since_ms = {other: self._since_ms(other) for other, kept in self.by_prefix.items() if kept.keep_versions}
        old, new = self.by_prefix.get(prefix, NO_POLICY), policy or NO_POLICY
        ended = self.ended
        if (old.keep_versions, old.keep_for_ms) != (new.keep_versions, new.keep_for_ms):
            began_ms = since_ms.pop(prefix, now_ms)
            # The clock of the node that made the previous change may have been ahead.
            at_ms = max([now_ms, began_ms, *(period.until_ms for period in ended if period.prefix == prefix)])
            if old.keep_versions:
                period = Period(prefix, began_ms, at_ms, old.keep_versions, old.keep_for_ms, not new.keep_versions)
                ended = (*ended, period)[-ENDED_PERIODS_MAX:]
            if new.keep_versions:
                since_ms[prefix] = at_ms
        changed_ms = self.recent_changes(now_ms)
        if old.without_quota() != new.without_quota():
            changed_ms[prefix] = now_ms
        return PolicyTable(dict(sorted(by_prefix.items())), changed_ms, since_ms, ended)

    def only_relaxes_quota(self, prefix: bytes, change: PolicyChange, now_ms: int) -> bool:
        """Return True if a change does no more than raise or remove limits of a quota, or repeats such a change."""
        old = self.by_prefix.get(prefix, NO_POLICY)
        new = self.with_policy(prefix, change, now_ms).by_prefix.get(prefix, NO_POLICY)
        if old == new:  # The repetition of another change must still reach all members.
            if isinstance(change, PolicyUpdate):
                return change.given().keys() <= _NO_QUOTA.keys()
            return new.without_quota() == NO_POLICY and prefix not in self.recent_changes(now_ms)
        limits = zip(_quota_limits(old), _quota_limits(new), strict=True)
        is_relaxed = all(not after or 0 < before <= after for before, after in limits)
        return is_relaxed and old.without_quota() == new.without_quota()

    def recent_changes(self, now_ms: int) -> dict[bytes, int]:
        return {prefix: at_ms for prefix, at_ms in self.changed_ms.items() if now_ms < at_ms + CHANGE_RETENTION_MS}


@lru_cache(1_024)
def _combined(*nested: Policy) -> Policy:
    """Return the settings that result from the policies of nested prefixes, given from the shortest to the longest."""
    fields = {}
    for setting in SETTINGS:
        deciding = [policy for policy in nested if getattr(policy, setting.inherited_with or setting.field)]
        if values := [getattr(policy, setting.field) for policy in deciding]:
            fields[setting.field] = min(values) if setting.is_quota else values[-1]
    return Policy(**fields)
