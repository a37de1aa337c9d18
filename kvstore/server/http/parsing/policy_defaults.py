"""Chooses the level, `r` and `w` of a request from the policies of its keys, and refuses a write that is too weak.

A value in the query comes first, then the policies' defaults, and then the node's default.
"""

from collections.abc import Collection
from functools import lru_cache
from typing import NamedTuple

from msgspec import Struct

from kvstore.cluster.model.consistency import LOCAL, Level, LocalQuorum, Site
from kvstore.cluster.model.consistency_policies import (
    AlsoLocal,
    ConsistencyPolicies,
    Demand,
    allows_write,
    quorum_for_all,
    replicas_required,
)
from kvstore.cluster.model.policies import Policy
from kvstore.cluster.model.policy_settings import SettingValue
from kvstore.errors import BadRequest, NeedsStrong
from kvstore.server.http.parsing.parameters import PolicyDefaults, QueryParams

_WEAKEST_FIRST = (Level.EVENTUAL, Level.WEAK, Level.STRONG)


class KeyUse(Struct, frozen=True, gc=False):
    """What a request does with its keys. A prefix in place of a key stands for the keys that get its settings."""

    reads: Collection[bytes] = ()
    writes: Collection[bytes] = ()
    changes: Collection[bytes] = ()
    """Those of `writes` that get an increment, append or patch. The node's default level does not apply to them."""
    needs_strong: bool = False
    """True if the request has a feature that works only at the strong level, such as a condition."""
    is_listing: bool = False
    """True if the request reads the range in its query, so that `reads` depends on the caller's permissions."""


class _Policies(NamedTuple):
    """The distinct policies of the keys in a KeyUse."""

    reads: frozenset[Policy]
    writes: frozenset[Policy]
    changes: frozenset[Policy]


def policy_defaults(
    index: ConsistencyPolicies, use: KeyUse, params: QueryParams, node_level: Level, site: Site
) -> PolicyDefaults | None:
    """Return the defaults for a request, or None if none of its keys has a consistency setting.

    `params` is the query as parsed with ANY_DEFAULTS. Raises BadRequest if it asks for less than `writes_need`.
    """
    of = index.policy_of
    found = _Policies(frozenset(map(of, use.reads)), frozenset(map(of, use.writes)), frozenset(map(of, use.changes)))
    level = params.level if "consistency" in params.named else Level.STRONG if use.needs_strong else None
    chosen = _choose(found, level, _w_of(params) if "w" in params.named else 0, node_level, site)
    if isinstance(chosen, Policy):
        key = next(key for key in use.changes if of(key) == chosen) if chosen in found.changes else None
        key = next(key for key in use.writes if of(key) == chosen) if key is None else key
        raise _refusal(index.demand_on(key, "writes_need"), chosen, params, chosen in found.changes, site.n)
    return chosen


def _w_of(params: QueryParams) -> int | str:
    return LOCAL if isinstance(params.writes_needed, LocalQuorum) else params.writes_needed


@lru_cache(1_024)
def _choose(
    found: _Policies, level: Level | None, w: int | str, node_level: Level, site: Site
) -> PolicyDefaults | Policy | None:
    """Return the defaults, or the policy that refuses the request. `level` and `w` are None and 0 unless fixed."""
    if not any(policy.has_consistency_settings for policy in found.reads | found.writes):
        return None
    n = site.n
    r = quorum_for_all([policy.r for policy in found.reads], site)
    default_w = quorum_for_all([each for policy in found.writes for each in _write_settings(policy)], site)
    chosen = w or (default_w.quorum(site, can_be_local=True) if isinstance(default_w, AlsoLocal) else default_w)
    needed = chosen if isinstance(chosen, int) else site.quorum(is_write=True)
    level = level or _default_level(found, needed, node_level)
    for policy in found.writes:
        is_in_outbox = policy in found.changes and level is not Level.STRONG  # Only one node has it at first.
        is_allowed = allows_write(policy, level, 1 if is_in_outbox else needed, n)
        if not is_allowed or (w and needed < replicas_required(policy, n)):
            return policy
    return PolicyDefaults(level, r, default_w)


def _write_settings(policy: Policy) -> tuple[SettingValue, ...]:
    """Return the settings that decide the default `w`. A key with a minimum for writes takes no local writes."""
    return (policy.writes_need,) if policy.writes_need and policy.w == LOCAL else (policy.w, policy.writes_need)


def _default_level(found: _Policies, w: int, node_level: Level) -> Level:
    if any(policy.keep_versions or policy.writes_need == "strong" for policy in found.writes):
        return Level.STRONG
    if any(w > 1 or not policy.consistency for policy in found.changes):
        return Level.STRONG
    levels = (Level(str(policy.consistency or node_level)) for policy in found.reads | found.writes)
    return max(levels, key=_WEAKEST_FIRST.index)


def _refusal(rule: Demand, policy: Policy, params: QueryParams, is_change: bool, n: int) -> BadRequest:
    """Return the error for a write that is too weak. The caller may write keys under the rule, so it is no secret."""
    name, needed = rule.prefix, replicas_required(policy, n)
    is_weak = "consistency" in params.named and params.level is not Level.STRONG
    if is_weak and (is_change or policy.writes_need == "strong"):
        kind = (
            "increment, append or patch is stored on only one node at first"
            if is_change
            else "write does not meet that"
        )
        return NeedsStrong(
            f"Strong consistency required: {rule}, and a weak or eventual {kind}. Nothing was written. "
            "Retry at the strong level.",
            policy=name,
        )
    return BadRequest(
        f"Quorum too small: {rule}, so a write needs {needed} of the {n} replicas, but w is {_w_of(params)}. "
        f"Nothing was written. Leave out w, or use w={'all' if policy.writes_need == 'all' else 'quorum'}.",
        code="quorum-too-small",
        needed=needed,
        policy=name,
    )
