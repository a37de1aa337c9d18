"""Describes the quotas that are full or nearly full."""

import shlex
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from kvstore.cluster.model.problems import StoreProblem
from kvstore.server.problems.kinds import Kind

NEARLY_FULL_PERCENT = 80
"""The threshold of the alert KvstoreQuotaFills."""
_HISTORY_COUNTS = (
    " Replaced and deleted values count while they are in a history, which you can shorten or erase "
    "(docs/guides/history.md#limit-the-space)."
)


class QuotaState(NamedTuple):
    prefix: str
    unit: str
    used: int
    limit: int
    needed: int = 0
    """The room that a recently refused write needed. A quota of bytes refuses writes before it reaches its limit."""

    @property
    def is_full(self) -> bool:
        return self.used + max(self.needed, 1) > self.limit


def quotas_of(policies: Iterable[Mapping[str, Any]]) -> Iterator[QuotaState]:
    """Yield the quotas of policies that have the fields of `GET /v1/policies`."""
    for policy in policies:
        for unit in ("keys", "bytes"):
            if limit := policy.get(f"{unit}_max"):
                yield QuotaState(policy["prefix"], unit, policy.get(f"{unit}_used") or 0, limit)


def quota_problems(quotas: Iterable[QuotaState]) -> Iterator[StoreProblem]:
    """Yield the problems, beginning with the fullest quota."""
    for quota in sorted(quotas, key=lambda quota: -quota.used / quota.limit):
        prefix, unit, used, limit, needed = quota
        if quota.is_full:
            kind = Kind.QUOTA_FULL
            effect = "refuses writes that add more" if used >= limit else f"refused a write of {needed:,} more"
        elif 100 * used >= NEARLY_FULL_PERCENT * limit:
            kind, effect = Kind.QUOTA_NEARLY_FULL, f"refuses writes that add more than {limit - used:,}"
        else:
            continue
        argument = shlex.quote(prefix) if prefix.isprintable() and not prefix.startswith("-") else "PREFIX"
        history = _HISTORY_COUNTS if unit == "bytes" else ""
        yield kind.problem(
            f"{kind.title}: the prefix {prefix!r} uses {used:,} of {limit:,} {unit}, and {effect}.",
            f"Delete keys, or raise the limit with `kvstore policy update {argument} --{unit}-max LIMIT`.{history}",
            prefix=prefix,
            unit=unit,
        )


ENCLOSING_QUOTA_FULL = Kind.QUOTA_FULL.problem(
    "Quota full: a prefix that your token covers only in part refuses writes that add to it.",
    "Delete keys, or ask an administrator of the cluster to raise the limit. History counts toward a limit on bytes.",
)
