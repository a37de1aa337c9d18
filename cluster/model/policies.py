"""Policies, which turn on history or limit the size of values for all keys that start with a prefix."""

from __future__ import annotations

from msgspec import Struct, msgpack

from kvstore.cluster.model.keys import REGISTER_PREFIX

POLICIES_KEY = REGISTER_PREFIX + b"policies"
"""The internal key that stores the PolicyTable."""
POLICIES_MAX = 256
KEEP_VERSIONS_MAX = 1_000
CHANGE_RETENTION_MS = 720_000
"""How long the table remembers that a prefix's policy changed, which is longer than any write may be retried."""


class Policy(Struct, frozen=True):
    """The settings for one prefix. A setting of 0 is not set."""

    keep_versions: int = 0
    """The number of history entries of a key, including the current one."""
    keep_for_ms: int = 0
    """How long an entry is kept after a newer one has replaced it."""
    value_bytes_max: int = 0

    def is_too_large(self, value: bytes | None) -> bool:
        return 0 < self.value_bytes_max < len(value or b"")


NO_POLICY = Policy()


class PolicyTable(Struct, frozen=True):
    by_prefix: dict[bytes, Policy] = {}
    changed_ms: dict[bytes, int] = {}
    """When the policy of each prefix was last set or removed, if that was recently."""

    @classmethod
    def decode(cls, value: bytes | None) -> PolicyTable:
        return msgpack.decode(value, type=cls) if value else cls()

    def encode(self) -> bytes:
        return msgpack.encode(self)

    def policy_of(self, key: bytes) -> Policy:
        """Return the settings for a key. History and the size limit each come from the longest prefix that sets it."""
        history = limit = NO_POLICY
        for prefix in sorted(filter(key.startswith, self.by_prefix)):
            policy = self.by_prefix[prefix]
            history = policy if policy.keep_versions else history
            limit = policy if policy.value_bytes_max else limit
        return Policy(history.keep_versions, history.keep_for_ms, limit.value_bytes_max)

    def has_history_under(self, prefix: bytes) -> bool:
        """Return True if the changes of any key with this prefix are recorded."""
        overlapping = (other for other in self.by_prefix if other.startswith(prefix) or prefix.startswith(other))
        return any(self.by_prefix[other].keep_versions for other in overlapping)

    def with_policy(self, prefix: bytes, policy: Policy | None, now_ms: int) -> PolicyTable:
        """Return the table with the prefix's policy replaced, or removed if `policy` is None."""
        by_prefix = {other: kept for other, kept in self.by_prefix.items() if other != prefix}
        if policy is not None:
            by_prefix[prefix] = policy
        return PolicyTable(dict(sorted(by_prefix.items())), self.recent_changes(now_ms) | {prefix: now_ms})

    def recent_changes(self, now_ms: int) -> dict[bytes, int]:
        return {prefix: at_ms for prefix, at_ms in self.changed_ms.items() if now_ms < at_ms + CHANGE_RETENTION_MS}
