"""Finds the consistency settings that apply to keys, and says how many replicas they demand."""

from collections.abc import Collection
from os.path import commonprefix
from typing import NamedTuple

from kvstore.cluster.model.consistency import LOCAL, Level, LocalQuorum, Site, majority
from kvstore.cluster.model.policies import NO_POLICY, Policy, PolicyTable
from kvstore.cluster.model.policy_settings import SettingValue
from kvstore.storage.ranges import END_OF_KEYS, KeyRange


class Demand(NamedTuple):
    """One setting of one policy that decides how many replicas a request needs."""

    prefix: str
    setting: str
    value: SettingValue

    def replicas(self, n: int) -> int:
        return replica_count(self.value, n)

    def __str__(self) -> str:
        return f"the policy of the prefix {self.prefix!r} has {self.setting}={self.value}"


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

    def prefixes_in(self, keys: KeyRange) -> list[bytes]:
        """Return the prefixes whose settings the keys in a range can have."""
        prefixes = self.prefixes_under(commonprefix([keys.start, keys.end]) or b"")  # noqa: RUF071 - keys are no paths
        return [prefix for prefix in prefixes if not keys.within(prefix, prefix + END_OF_KEYS).is_empty]

    def demand_on(self, key: bytes, setting: str) -> Demand:
        """Return a setting that applies to the key, with the policy that it comes from."""
        prefix = self._table.source_of(key, setting)
        assert prefix is not None
        return Demand(prefix.decode(), setting, getattr(self._table.by_prefix[prefix], setting))

    def demands(self) -> list[Demand]:
        """Return the settings of all policies that can demand more than a majority, or a majority at one site."""
        return [
            Demand(prefix.decode(), setting, value)
            for prefix in self.prefixes
            for setting in ("writes_need", "w", "r")
            if (value := getattr(self._table.by_prefix[prefix], setting)) not in (0, 1, "one", "quorum", "strong")
        ]


def replica_count(value: SettingValue, n: int) -> int:
    """Convert the value of a consistency setting to a number of replicas. It may come from a cluster with more.

    A local quorum counts as one replica, because it overlaps no quorum that is certain to include fewer than all sites.
    """
    if isinstance(value, str):
        return {"all": n, "quorum": majority(n), "strong": majority(n)}.get(value, 1)
    return min(value or 1, n)


class AlsoLocal(NamedTuple):
    """A default `r` or `w` for keys of which some have a local quorum, while the others need `replicas` anywhere."""

    replicas: int

    def quorum(self, site: Site, *, can_be_local: bool) -> int | str:
        """Return a number of replicas or LOCAL. A request that cannot have a local quorum gets a majority instead."""
        if not (can_be_local and site.replicas):
            return max(self.replicas, majority(site.n))
        return LOCAL if self.replicas == 1 else max(self.replicas, site.spanning_quorum)


def quorum_for_all(values: Collection[SettingValue], site: Site) -> int | AlsoLocal:
    """Return an `r` or `w` that gives the guarantees of all the settings."""
    count = max((replica_count(value, site.n) for value in values), default=1)
    return AlsoLocal(count) if LOCAL in values else count


def replicas_required(policy: Policy, n: int) -> int:
    """Return the lowest `w` that a policy allows for a key with `n` replicas."""
    return n if policy.writes_need == "all" else majority(n) if policy.writes_need else 1


def allows_write(policy: Policy, level: Level, needed: int, n: int) -> bool:
    """Return True if a write at this level that waits for `needed` of `n` replicas meets the policy's `writes_need`."""
    if policy.writes_need and isinstance(needed, LocalQuorum):
        return False
    return level is Level.STRONG if policy.writes_need == "strong" else needed >= replicas_required(policy, n)


def tightens_writes_need(before: PolicyTable, after: PolicyTable, prefix: bytes) -> bool:
    """Return True if a node that misses a change of the prefix's policy would accept writes that are now too weak."""
    old, new = before.policy_of(prefix).writes_need, after.policy_of(prefix).writes_need
    return new not in (0, old) and old != "all" and (old, new) != ("strong", "quorum")
