"""The `status` command, which shows the members of the cluster and warns about problems."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click
import msgspec

from kvstore.api.paths import PROGRESS
from kvstore.cli.common.admin.client import AdminClient, DiscoveredNodes, NodeStatus, all_failed_error
from kvstore.cli.common.admin.membership_progress import describe_change, is_in_progress
from kvstore.cli.common.admin.overview import ClusterOverview, ConvergenceOverview, MemberOverview
from kvstore.cli.common.admin.token_expiry import expiry_warnings, fetch_visible_tokens
from kvstore.cli.common.connect import with_nodes
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import common_options
from kvstore.cli.common.terminal.output import Row, note, show_rows
from kvstore.cluster.membership.machines import shared_machine_warnings
from kvstore.cluster.model.placement import replica_set
from kvstore.cluster.rebalancing.outcomes import ChangeProgress
from kvstore.errors import KvstoreError

if TYPE_CHECKING:
    from kvstore.backends.cluster.nodes import Nodes

_COLUMNS = ("name", "state", "zone", "http", "epoch", "in_sync", "hints", "compared")
_RARE_COLUMNS = {"oldest_hint": "0 s", "superseded": "0", "quarantined": "0"}
"""The columns that the table shows only if some member's value is not the usual one."""
_CLUSTER_FIELDS = ("cluster_name", "cluster_id", "epoch", "n", "partitions", "moving")
"""The fields of a node's `GET /v1/cluster` response that `kvstore status` copies unchanged into its JSON output."""


@click.command("status")
@common_options
@click.pass_obj
def status_command(options: CliOptions) -> None:
    """Show the members of the cluster and their state.

    Each member is queried directly. Warnings go to stderr. They report unreachable nodes, sick members, broken links,
    nodes that are waiting to join, a membership change in progress, mixed versions, nodes that do not require a token
    while others do, replicas that share a machine, tokens that need renewal, and tombstones that cannot be purged.
    """
    discovered, change, tokens = with_nodes(options, _fetch_status)
    statuses = discovered.statuses
    newest = max(statuses, key=_recency).overview
    members = {status.overview.node: status for status in statuses if status.overview.is_member_according_to(newest)}
    candidates = {node["name"]: node for status in members.values() for node in status.overview.candidates}
    for warning in (*_warnings(discovered, newest, candidates), *expiry_warnings(tokens)):
        note(warning)
    # A node knows only the links of the members that it reaches, so the longest list is the most complete one.
    reports: list[list[dict[str, Any]]] = [status.overview.raw.get("broken_links", []) for status in members.values()]
    links = max([[], *reports], key=len)
    for description in dict.fromkeys(link["description"] for link in links):
        note(description)
    if change is not None:
        note(describe_change(change))
    rows = [_row(member, members.get(member["name"])) for member in newest.raw["members"] if newest.epoch]
    rare_columns = [name for name, usual in _RARE_COLUMNS.items() if any(row.get(name, usual) != usual for row in rows)]
    show_rows(
        "members",
        rows,
        (*_COLUMNS, *rare_columns, "ready"),
        options.output,
        **{name: newest.raw.get(name) for name in _CLUSTER_FIELDS},
        unanswered=[failure.address for failure in discovered.failures],
        broken_links=links,
        candidates=list(candidates.values()),
        change=msgspec.to_builtins(change),
    )


async def _fetch_status(nodes: Nodes) -> tuple[DiscoveredNodes, ChangeProgress | None, list[dict[str, Any]]]:
    """Query all members, and fetch any membership change and the tokens. Raises KvstoreError if none responds."""
    discovered = await AdminClient(nodes).discover()
    if not discovered.statuses:
        raise all_failed_error(discovered.failures)
    newest = max(discovered.statuses, key=_recency)
    ready = [each for each in discovered.statuses if each.not_ready_reason is None and each.overview.authentication]
    tokens = await fetch_visible_tokens(nodes, max(ready, key=_protocol_of).address) if ready else []
    if newest.overview.epoch > 1:
        with suppress(KvstoreError):
            change = msgspec.convert(await nodes.get_json(PROGRESS, only=newest.address), ChangeProgress)
            return discovered, change if is_in_progress(change) else None, tokens
    return discovered, None, tokens


def _recency(status: NodeStatus) -> tuple[int, bool, bool]:
    """Return a sort key that ranks nodes by how useful their view of the cluster is.

    The newest membership version ranks highest. Ties go to members, and then to newer kvstore releases, which report
    more.
    """
    overview = status.overview
    return overview.epoch, overview.is_member, overview.supports_membership_changes


def _protocol_of(status: NodeStatus) -> int:
    return next((member.protocol or 0 for member in status.overview.members if member.name == status.overview.node), 0)


def _warnings(discovered: DiscoveredNodes, newest: ClusterOverview, candidates: Mapping[str, Row]) -> Iterator[str]:
    """Yield the warnings that `status` prints on stderr. `candidates` has the nodes that wait to join, by name."""
    for failure in discovered.failures:
        problem = "denied access" if failure.is_permission_denied else "is unreachable"
        yield f"{failure.address} {problem}: {failure.reason}"
    yield from _sickness_warnings(discovered.statuses)
    yield from purge_warnings(discovered.statuses)
    for name, node in candidates.items():
        yield f"{name} ({node['peer']}) is waiting to join the cluster. To admit it, run: kvstore cluster join {name}"
    for status in discovered.statuses:
        if status.overview.node not in candidates and not status.overview.is_member_according_to(newest):
            yield f"{status.overview.node} ({status.address}) is not a member; ready: {status.readiness}"
    yield from mixed_version_warnings(newest.members)
    yield from _mixed_auth_warnings(discovered)
    yield from _machine_warnings(newest)


def _sickness_warnings(statuses: Sequence[NodeStatus]) -> Iterator[str]:
    """Yield a warning for each member that any node reports as sick, because the member itself may not respond."""
    members = (member for status in statuses for member in status.overview.raw["members"])
    sick = {member["name"]: member["sickness"]["description"] for member in members if member.get("sickness")}
    for name, description in sick.items():
        yield f"{name} is sick and has stepped aside as primary ({description})"


def _machine_warnings(overview: ClusterOverview) -> list[str]:
    members = overview.raw["members"]
    if not (placement := overview.raw.get("placement")):  # The cluster still has the placement of its founding.
        zones = {member["name"]: member.get("zone", "") for member in members}
        node_ids = {member.name: member.node_id for member in overview.members}
        partitions = range(overview.raw.get("partitions", 0))
        sets = (replica_set(number, zones, overview.replica_count) for number in partitions)
        placement = [[node_ids[name] for name in names] for names in sets]
    peers = {member["slot"]: member["peer"] for member in members if "peer" in member}
    return shared_machine_warnings(peers, placement)


def purge_warnings(statuses: Sequence[NodeStatus]) -> Iterator[str]:
    """Yield a warning for each node that reports why it cannot purge its old tombstones."""
    convergence_by_node = {status.overview.node: status.overview.convergence for status in statuses}
    for node, convergence in convergence_by_node.items():
        if convergence is not None and convergence.purge_held_back_by:
            yield f"{node} cannot purge old tombstones: {'; '.join(convergence.purge_held_back_by)}"


def mixed_version_warnings(members: Sequence[MemberOverview]) -> Iterator[str]:
    """Yield a warning that names the members that still need an upgrade, if there are any."""
    protocols = {member.name: member.protocol for member in members if member.protocol}
    newest = max(protocols.values(), default=0)
    if older := ", ".join(f"{name} ({protocol})" for name, protocol in protocols.items() if protocol < newest):
        yield (
            f"Mixed versions: some members support peer protocol {newest}, but not {older}; "
            "upgrade those members before you change the membership"
        )


def _mixed_auth_warnings(discovered: DiscoveredNodes) -> Iterator[str]:
    """Yield a warning if some nodes require an access token and others do not."""
    open_nodes = {status.overview.node for status in discovered.statuses if not status.overview.authentication}
    some_require_token = any(status.overview.authentication for status in discovered.statuses)
    some_denied_access = any(failure.is_permission_denied for failure in discovered.failures)
    if open_nodes and (some_require_token or some_denied_access):
        yield (
            "Authentication is enabled on only some nodes, so anybody can access all keys through "
            f"{', '.join(sorted(open_nodes))}. Start every node with --root-token-file."
        )


def _row(member: Mapping[str, Any], status: NodeStatus | None) -> dict[str, Any]:
    """Return the output row for one member.

    Args:
        member: The member's JSON object from the newest cluster overview. All its fields are kept.
        status: The member's own response, which takes precedence, or None if the member did not respond.
    """
    row = {**member, "epoch": None, "ready": "no answer", "convergence": None}
    if status is not None:
        row |= _convergence_fields(status.overview)
        row |= {"state": "alive", "epoch": status.overview.epoch, "ready": status.readiness}
        row["http"] = member.get("http") or status.address.partition("://")[2]
        row["authentication"] = status.overview.authentication
    return row


def _convergence_fields(overview: ClusterOverview) -> dict[str, Any]:
    """Return the output fields that show how far a member's data is in sync with the other replicas.

    These are summary columns for the table, and the complete object for JSON output.
    """
    convergence = overview.convergence
    if convergence is None:  # The node runs an older release.
        return {}
    age_s = convergence.anti_entropy_age_s
    return {
        "convergence": overview.raw["convergence"],
        "in_sync": describe_sync(convergence),
        "hints": f"{convergence.hints + convergence.displaced_writes}",
        "oldest_hint": f"{convergence.undelivered_oldest_s:.0f} s",
        "superseded": f"{convergence.superseded_writes}",
        "compared": "not yet" if age_s is None else f"{age_s:.0f} s ago",
        "quarantined": f"{convergence.quarantined}",
    }


def describe_sync(convergence: ConvergenceOverview) -> str:
    """Say how many of a member's partitions match the other replicas, differ, or have not been compared yet."""
    in_sync = convergence.partitions_in_sync
    differing = convergence.partitions_differing
    unchecked = convergence.partitions_unchecked
    if unchecked and not in_sync and not differing:
        return "not compared yet"
    text = f"{in_sync} of {in_sync + differing + unchecked}"
    if differing:
        text += f", {differing} differ"
    return f"{text}, {unchecked} not compared yet" if unchecked else text
