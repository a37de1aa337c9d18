"""Describes the prefixes whose policies demand more replicas than are available.

A caller is told a prefix only if its token covers some of the keys under it.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from kvstore.cluster.model.consistency import LOCAL
from kvstore.cluster.model.consistency_policies import Demand
from kvstore.cluster.model.policies import PolicyTable
from kvstore.cluster.model.problems import StoreProblem
from kvstore.server.auth.permissions import PermissionSet
from kvstore.server.auth.visibility import permitted_ranges
from kvstore.server.problems.availability import NAMES_MAX, Availability, list_members
from kvstore.server.problems.kinds import Kind

HIDDEN = "a prefix that your token does not cover"
_FAILING = {"writes_need": "all writes", "w": "writes with the default w", "r": "reads with the default r"}


def visible_prefixes(demands: Sequence[Demand], permissions: PermissionSet) -> dict[str, list[Demand]]:
    """Group the demands that the caller may see by their prefix."""
    grouped: dict[str, list[Demand]] = {}
    for demand in demands:
        if permitted_ranges(permissions, demand.prefix):
            grouped.setdefault(demand.prefix, []).append(demand)
    return grouped


def list_prefixes(demands: Sequence[Demand], permissions: PermissionSet) -> str:
    """Return a text such as "the prefix 'ledger/' (writes_need=all)"."""
    visible = visible_prefixes(demands, permissions)
    names = [f"the prefix {prefix!r} ({_settings(own)})" for prefix, own in [*visible.items()][:NAMES_MAX]]
    if len(visible) > NAMES_MAX:
        names.append(f"{len(visible) - NAMES_MAX} more")
    elif any(demand.prefix not in visible for demand in demands):
        names.append(HIDDEN)
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))


def blocked_prefix_problems(availability: Availability, permissions: PermissionSet) -> Iterator[StoreProblem]:
    if availability.without_majority() == availability.topology.partitions:  # No policy is to blame then.
        return
    demands, missing = availability.blocked(), f"Missing: {list_members(availability.missing)}."
    visible = visible_prefixes(demands, permissions)
    sites = availability.sites_without_quorum(availability.missing.keys())
    for prefix, own in visible.items():
        failing = " and ".join(_FAILING[each.setting] for each in own)
        is_local = all(each.value == LOCAL for each in own)
        place = f"at {' and '.join(sites)}" if is_local else "on the missing members"
        yield Kind.PREFIX_BLOCKED.problem(
            f"Prefix blocked: the policy of the prefix {prefix!r} has {_settings(own)}, so {failing} fail for its keys "
            f"{place}. {missing}",
            prefix=prefix,
        )
    if any(demand.prefix not in visible for demand in demands):
        yield Kind.PREFIX_BLOCKED.problem(
            f"Prefix blocked: {HIDDEN} needs more replicas than are available. {missing}",
            "Start or repair the missing members.",
        )


def newly_blocked(availability: Availability, before: PolicyTable, after: PolicyTable, prefix: bytes) -> Iterator[str]:
    """Describe the requests that a change of the prefix's policy would make fail because of the missing members."""

    def blocked_under(table: PolicyTable) -> list[Demand]:
        policy = table.policy_of(prefix)
        demands = [Demand(prefix.decode(), name, value) for name in _FAILING if (value := getattr(policy, name))]
        return replace(availability, demands=demands).blocked()

    known = {demand.setting for demand in blocked_under(before)}
    for demand in blocked_under(after):
        if demand.setting not in known:
            yield (
                f"With {_settings([demand])}, {_FAILING[demand.setting]} fail at once, because too few replicas are "
                f"available. Missing: {list_members(availability.missing)}."
            )


def _settings(demands: Sequence[Demand]) -> str:
    return ", ".join(f"{demand.setting}={demand.value}" for demand in demands)
