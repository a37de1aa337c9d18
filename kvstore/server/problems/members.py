"""Finds the problems that a response to `GET /v1/cluster` shows. The response may come from any release."""

import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from kvstore.cluster.link.handshake import RELEASE_TOO_OLD
from kvstore.cluster.membership.machines import SHARED_MACHINE_ADVICE, describe_shared_machines
from kvstore.cluster.model.placement import replica_set
from kvstore.cluster.model.problems import StoreProblem
from kvstore.server.problems.kinds import Kind

Overview = Mapping[str, Any]


def cluster_problems(overview: Overview, reported: Collection[str] = ()) -> Iterator[StoreProblem]:
    """Yield the problems that every member can see. The members in `reported` have described their own health."""
    if overview.get("removed"):
        yield node_removed(overview["node"])
        return
    for member in overview["members"]:
        name = member["name"]
        if RELEASE_TOO_OLD in member.get("unfit", ()):
            yield not_ready(name, RELEASE_TOO_OLD)
        elif member["state"] in ("down", "suspect"):
            state = "down" if member["state"] == "down" else "unresponsive"
            yield Kind.MEMBER_DOWN.problem(f"{name} is {state}: its heartbeats do not arrive.", member=name)
        if name not in reported and member["state"] != "down":  # A down member's last heartbeat is out of date.
            sickness = (member.get("sickness") or {}).get("description")
            yield from (not_ready(name, reason) for reason in member.get("unfit", ()) if reason != sickness)
    for link in overview.get("broken_links", ()):
        yield Kind.LINK_BROKEN.problem(link["description"])
    if moving := overview.get("moving"):
        yield Kind.REBALANCING.problem(f"Rebalancing: {len(moving)} of {overview['partitions']} partitions are moving.")
    yield from _mixed_versions(overview)
    yield from _shared_machines(overview)


def local_problems(overview: Overview) -> Iterator[StoreProblem]:
    """Yield the problems that possibly only the responding node knows."""
    node, convergence = overview["node"], overview.get("convergence") or {}
    for member in overview["members"]:
        if sickness := member.get("sickness"):
            cause = f"{member['name']} is sick and has stepped aside as primary ({sickness['description']})"
            yield Kind.MEMBER_SICK.problem(cause, member=member["name"])
    if count := convergence.get("quarantined"):
        cause = f"Corrupt records: {node} has {count:,} that it has not yet restored from other replicas."
        yield Kind.CORRUPT_RECORDS.problem(cause, member=node)
    if reasons := convergence.get("purge_held_back_by"):
        yield Kind.PURGE_BLOCKED.problem(f"{node} cannot purge old tombstones: {'; '.join(reasons)}", member=node)
    for candidate in overview.get("candidates", ()):
        node = f"{candidate['name']} ({candidate['peer']})"
        if candidate.get("was_removed"):
            cause = f"{node} was removed from the cluster, and can be stopped."
            yield Kind.STOPPABLE_NODE.problem(cause, _admission_advice(overview, candidate))
        else:
            cause = f"{node} is waiting to join the cluster."
            yield Kind.WAITING_TO_JOIN.problem(cause, _admission_advice(overview, candidate))


def _admission_advice(overview: Overview, candidate: Overview) -> str:
    """Offer a replacement while a member is down, because a join would leave that member its replicas."""
    name, commit = candidate["name"], "check `kvstore cluster plan`, and run `kvstore cluster commit`."
    if any(re.fullmatch(rf"(join|replace \S+) {re.escape(name)}", step) for step in overview.get("staged") or ()):
        return f"Its admission is staged. To start it, {commit}"
    if candidate.get("was_removed"):
        return f"It serves no keys. Only if you want it back, run `kvstore cluster join {name}`."
    join = f"run `kvstore cluster join {name}`. Then {commit}"
    if not (down := [member["name"] for member in overview["members"] if member["state"] == "down"]):
        return f"To admit it, {join}"
    old = down[0] if len(down) == 1 else "MEMBER"
    return f"If it replaces {' or '.join(down)}, run `kvstore cluster replace {old} {name}`. Otherwise, {join}"


def node_removed(name: str) -> StoreProblem:
    kind = Kind.NODE_REMOVED
    return kind.problem(
        f"{kind.title}: {name} serves no keys, and does not know the state of the members.", member=name
    )


def not_ready(name: str, reason: str, kind: Kind = Kind.MEMBER_NOT_READY, action: str = "") -> StoreProblem:
    return kind.problem(f"{name} is not ready: {reason.rstrip('.')}.", action, member=name)


def mixed_authentication(open_nodes: Collection[str]) -> StoreProblem:
    return Kind.MIXED_AUTHENTICATION.problem(
        "Authentication is enabled on only some nodes, so anybody can access all keys through "
        f"{', '.join(sorted(open_nodes))}."
    )


def _mixed_versions(overview: Overview) -> Iterator[StoreProblem]:
    protocols = {member["name"]: member["protocol"] for member in overview["members"] if member.get("protocol")}
    newest = max(protocols.values(), default=0)
    if older := ", ".join(f"{name} ({protocol})" for name, protocol in protocols.items() if protocol < newest):
        yield Kind.MIXED_VERSIONS.problem(
            f"Mixed versions: some members support peer protocol {newest}, but not {older}; "
            "new features stay off until those members are upgraded"
        )


def _shared_machines(overview: Overview) -> Iterator[StoreProblem]:
    members = overview["members"]
    if not (placement := overview.get("placement")):  # The cluster still has the placement of its founding.
        zones = {member["name"]: member.get("zone", "") for member in members}
        node_ids = {member["name"]: member["slot"] for member in members}
        sets = (replica_set(number, zones, overview["n"]) for number in range(overview.get("partitions", 0)))
        placement = [[node_ids[name] for name in names] for names in sets]
    peers = {member["slot"]: member["peer"] for member in members if "peer" in member}
    if cause := describe_shared_machines(peers, placement):
        yield Kind.SHARED_MACHINE.problem(cause, SHARED_MACHINE_ADVICE)
