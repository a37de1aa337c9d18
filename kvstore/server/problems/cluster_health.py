"""Turns the judgement of availability into the answer that `kvstore health --cluster` and the console show."""

from collections.abc import Collection

import msgspec

from kvstore.server.auth.keyring import ROOT
from kvstore.server.auth.permissions import PermissionSet
from kvstore.server.problems.availability import NAMES_MAX, Availability, list_members
from kvstore.server.problems.blocked_prefixes import list_prefixes, visible_prefixes


class ClusterHealth(msgspec.Struct, frozen=True, kw_only=True):
    """The body of `GET /v1/cluster/health`. openapi.json describes the fields."""

    serves_all_keys: bool
    summary: str
    node: str
    is_conclusive: bool
    partitions: int
    partitions_without_majority: int
    missing: dict[str, str]
    doubtful: dict[str, str]
    fails_only_for_policies: bool
    blocked_prefixes: list[str]


def describe_health(
    availability: Availability,
    stopped: Collection[str] = (),
    obstacle: str = "",
    permissions: PermissionSet = ROOT.permissions,
) -> ClusterHealth:
    """Answer for the cluster as it is, or as it would be without the members in `stopped`.

    `obstacle` is a sentence that says why this node serves no keys even if they have a majority. `permissions`
    are those of the caller, and decide which prefixes the answer names.
    """
    unreliable = availability.unreliable(stopped)
    if stopped:
        lost, missing = availability.at_risk(stopped), unreliable
        summary = _describe_stop(availability, stopped, lost)
    else:
        lost, missing = availability.without_majority(), availability.missing
        summary = _describe_outage(availability, lost) if lost else _describe_tolerance(availability, permissions)
    if (blocked := availability.blocked(stopped)) and not lost:
        opening = f"Without {', '.join(sorted(stopped))}, all keys would keep" if stopped else "All keys have"
        summary = (
            f"{opening} a majority, but a policy demands more replicas, so requests {'would ' * bool(stopped)}fail for "
            f"{list_prefixes(blocked, permissions)}. Missing: {list_members(missing)}."
        )
    # A node with a wrong clock, for example, may take healthy peers for faulty ones.
    is_biased = availability.is_cut_off or availability.node in availability.unhealthy
    return ClusterHealth(
        serves_all_keys=not (lost or blocked or obstacle),
        summary=summary if lost else obstacle or summary,
        node=availability.node,
        is_conclusive=not obstacle and not ((lost or blocked) and is_biased),
        partitions=availability.topology.partitions,
        partitions_without_majority=lost,
        missing=missing,
        doubtful={name: reason for name, reason in unreliable.items() if name not in missing},
        fails_only_for_policies=bool(blocked) and not (lost or obstacle),
        blocked_prefixes=[*visible_prefixes(blocked, permissions)],
    )


def _describe_stop(availability: Availability, stopped: Collection[str], lost: int) -> str:
    opening = f"Without {', '.join(sorted(stopped))},"
    if not lost:
        return f"{opening} the cluster would still serve all keys."
    others = {name: reason for name, reason in availability.unreliable(stopped).items() if name not in stopped}
    return (
        f"{opening} {lost} of {availability.topology.partitions} partitions would have no majority."
        + (f" Also counted as missing: {list_members(others)}." if others else "")
        + _caveat(availability)
    )


def _describe_outage(availability: Availability, lost: int) -> str:
    total = availability.topology.partitions
    keys = "all keys" if lost == total else f"about {max(1, 100 * lost // total)}% of the keys"
    return f"Strong writes fail for {keys}.{_caveat(availability)}"


def _caveat(availability: Availability) -> str:
    if not availability.is_cut_off:
        return ""
    return f" This is the view from {availability.node}. If the network is split, other nodes may still have a quorum."


def _describe_tolerance(availability: Availability, permissions: PermissionSet) -> str:
    spare, needed = availability.tolerance()
    if spare < 0:
        return "Some keys depend on an unreliable member. No more nodes may fail."
    reliable = len(availability.topology.members) - len(availability.unreliable())
    is_degraded = reliable < len(availability.topology.members)
    opening = "The cluster still serves all keys." if is_degraded else "The cluster serves all keys."
    if spare:
        nodes = f"{spare} {'more ' if is_degraded else ''}node{'s' if spare > 1 else ''}"
        fragile = availability.blocked_by_failures(spare)
        exception = f", except for {list_prefixes(fragile, permissions)}" if fragile else ""
        return f"{opening} {nodes} may fail without causing an outage{exception}."
    names = f"{len(needed)} of the nodes" if len(needed) > NAMES_MAX else ", ".join(needed)
    among = f" among {names}" if len(needed) < reliable and not availability.blocked_by_failures(1) else ""
    return f"{opening} No {'more nodes' if is_degraded else 'node'} may fail{among}."
