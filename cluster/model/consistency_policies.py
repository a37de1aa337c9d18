"""Finds the consistency settings that apply to keys, and says which writes `writes_need` allows."""

from __future__ import annotations

from kvstore.cluster.model.consistency import Level, majority
from kvstore.cluster.model.policies import NO_POLICY, Policy, PolicyTable


class ConsistencyPolicies:
    """An index of one PolicyTable, in which a lookup does not visit every policy."""

    def __init__(self, table: PolicyTable) -> None:
        self._table = table
        self.prefixes = tuple(prefix for prefix, policy in table.by_prefix.items() if policy.has_consistency_settings)
        """The prefixes with a consistency setting of their own."""
        self._effective = {prefix: table.policy_of(prefix) for prefix in table.by_prefix} if self.prefixes else {}
        self._lengths = sorted({*map(len, self._effective)}, reverse=True)

    def policy_of(self, key: bytes) -> Policy:
        """Return the same as PolicyTable.policy_of() for a client's key, or NO_POLICY if `prefixes` is empty."""
        for length in self._lengths:
            if (policy := self._effective.get(key[:length])) is not None:
                return policy
        return NO_POLICY

    def prefixes_under(self, prefix: bytes) -> list[bytes]:
        """Return the prefix itself, and each longer one that has a policy."""
        return [prefix, *(other for other in self._effective if other.startswith(prefix))]

    def source_of_writes_need(self, key: bytes) -> bytes:
        """Return the prefix of the policy from which a key gets its `writes_need`."""
        return max(
            other for other in self.prefixes if key.startswith(other) and self._table.by_prefix[other].writes_need
        )


def replicas_required(policy: Policy, n: int) -> int:
    """Return the lowest `w` that a policy allows for a key with `n` replicas."""
    return n if policy.writes_need == "all" else majority(n) if policy.writes_need else 1


def allows_write(policy: Policy, level: Level, needed: int, n: int) -> bool:
    """Return True if a write at this level that waits for `needed` of `n` replicas meets the policy's `writes_need`."""
    return level is Level.STRONG if policy.writes_need == "strong" else needed >= replicas_required(policy, n)


def tightens_writes_need(before: PolicyTable, after: PolicyTable, prefix: bytes) -> bool:
    """Return True if a node that misses a change of the prefix's policy would accept writes that are now too weak."""
    old, new = before.policy_of(prefix).writes_need, after.policy_of(prefix).writes_need
    return new not in (0, old) and old != "all" and (old, new) != ("strong", "quorum")
