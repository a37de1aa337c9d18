"""Finds the policies whose `r` and `w` mean something else with another number of replicas."""

from typing import NamedTuple

from kvstore.cluster.model.consistency import LOCAL
from kvstore.cluster.model.consistency_policies import replica_count, replicas_required
from kvstore.cluster.model.policies import Policy, PolicyTable

ASSUMED_N = 3
"""The default N. It stands in for that of a store without replicas, and of a backup that does not record it."""
NAMED_MAX = 5
"""The most prefixes that one message lists."""
OVERLAP_ADVICE = "`kvstore policy update PREFIX -r quorum -w quorum` keeps R + W > N with any N"


class EndedOverlap(NamedTuple):
    """A prefix that has R + W > N with one number of replicas, but not with another."""

    prefix: bytes
    policy: Policy


def _has_fixed_count(policy: Policy) -> bool:
    """Return True if `r` or `w` is a number above 1. On a single node, all other settings overlap by chance."""
    return any(isinstance(count, int) and count > 1 for count in (policy.r, policy.w))


def ended_overlaps(table: PolicyTable, n_before: int, n_after: int) -> list[EndedOverlap]:
    return [
        EndedOverlap(prefix, policy)
        for prefix, policy in _with_own_quorums(table).items()
        if _overlaps(policy, n_before) and not _overlaps(policy, n_after)
    ]


def broken_overlaps(table: PolicyTable, n_before: int, n_after: int) -> list[EndedOverlap]:
    """Return the ended overlaps for which a change of N, a restore or a copy is refused."""
    return [each for each in ended_overlaps(table, n_before, n_after) if n_before > 1 or _has_fixed_count(each.policy)]


def describe_overlaps(ended: list[EndedOverlap], n_before: int, n_after: int) -> str:
    names = [
        f"{prefix.decode()!r} (r={policy.r or 1}, w={policy.w or replicas_required(policy, n_after)})"
        for prefix, policy in ended
    ]
    return (
        f"Reads could miss acknowledged writes, because R + W > N holds with N = {n_before} but not with "
        f"N = {n_after} for {_policies_named(names)}"
    )


def lowered_count_warnings(table: PolicyTable, n_before: int, n_after: int) -> list[str]:
    """Describe the policies whose number of replicas is no longer available, or newly means all of them."""
    names = [
        f"{prefix.decode()!r} ({name}={count})"
        for prefix, policy in table.by_prefix.items()
        for name, count in (("r", policy.r), ("w", policy.w))
        if isinstance(count, int) and count > 1 and n_after < n_before and n_after <= count
    ]
    effect = f"With N = {n_after}, requests will use all replicas, and fail while one is down, under"
    return [f"{effect} {_policies_named(names)}"] if names else []


def _with_own_quorums(table: PolicyTable) -> dict[bytes, Policy]:
    """Return the settings, including inherited ones, of the prefixes that decide a default R or W."""
    deciding = (prefix for prefix, own in table.by_prefix.items() if own.r or own.w or own.writes_need)
    return {prefix: policy for prefix in deciding if (policy := table.policy_of(prefix)).r or policy.w}


def _overlaps(policy: Policy, n: int) -> bool:
    if policy.r == policy.w == LOCAL:
        return True
    return replica_count(policy.r, n) + max(replica_count(policy.w, n), replicas_required(policy, n)) > n


def _policies_named(names: list[str]) -> str:
    others = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
    return f"the {'policy' if len(names) == 1 else 'policies'} of {', '.join(names[:NAMED_MAX])}{others}"
