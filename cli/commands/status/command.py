"""The `status` command, which shows the members of the cluster and warns about problems."""

import asyncio
from collections import defaultdict
from collections.abc import Container, Iterator, Mapping
from contextlib import suppress
from operator import itemgetter
from typing import TYPE_CHECKING, Any

import click
import msgspec

from kvstore.api.paths import PROGRESS
from kvstore.cli.commands.status.problems import ProblemList, fetch_problems, print_problems, read_store_problems
from kvstore.cli.common.admin.client import AdminClient, DiscoveredNodes, NodeStatus, all_failed_error
from kvstore.cli.common.admin.membership_progress import describe_change, format_size, is_in_progress
from kvstore.cli.common.admin.overview import ClusterOverview, ConvergenceOverview
from kvstore.cli.common.admin.sites import by_site, print_sites
from kvstore.cli.common.connect import with_nodes, with_store
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import common_options
from kvstore.cli.common.terminal.output import Row, note, show_rows, wants_json
from kvstore.cluster.rebalancing.outcomes import ChangeProgress
from kvstore.errors import KvstoreError
from kvstore.server.problems.kinds import as_text

if TYPE_CHECKING:
    from kvstore.backends.cluster.nodes import Nodes

_COLUMNS = ("name", "state", "zone", "http", "keys", "size", "in_sync", "compared")
_RARE_COLUMNS = {"hints": "0", "oldest_hint": "0 s", "superseded": "0", "quarantined": "0"}
"""The columns that the table shows only if some member's value is not the usual one."""
SIMILAR_SHARE = 0.9
"""A member with less than this share of another's keys looks as if it had lost some."""
_CLUSTER_FIELDS = ("cluster_name", "cluster_id", "epoch", "n", "partitions", "moving", "sites", "site_tolerance")
"""The fields of a node's `GET /v1/cluster` response that `kvstore status` copies unchanged into its JSON output."""


@click.command("status")
@common_options
@click.pass_obj
def status_command(options: CliOptions) -> None:
    """Show the members of the cluster and their state.

    `keys` and `size` cover the keys that each member stores, with their values. A member counts them in the background,
    so they lag by seconds, or by minutes with a million keys. Staged membership steps go to stderr.

    Each member is queried directly, unless an endpoint is a proxy's address with a path. A member that this client does
    not reach is shown as its peers see it. Problems, such as a member that is down, a failing disk or a full quota, go
    to stderr with their cause and the next step. They do not change the exit code.

    A file or etcd has no members. There, the command prints only the problems of quotas and a promotion, and exits
    with code 2.
    """
    if not options.targets_cluster:
        _print_store_problems(options)
    discovered, change, found = with_nodes(options, _fetch_status)
    statuses = discovered.statuses
    newest = max(statuses, key=_recency).overview
    members = {status.overview.node: status for status in statuses if status.overview.is_member_according_to(newest)}
    candidates = {node["name"]: node for status in members.values() for node in status.overview.candidates}
    seen_by_peers = _seen_only_by_peers(members, newest)
    for warning in _endpoint_warnings(discovered, newest, candidates, seen_by_peers):
        note(warning)
    print_problems(found.problems)
    # A node knows only the links of the members that it reaches, so the longest list is the most complete one.
    reports: list[list[dict[str, Any]]] = [status.overview.raw.get("broken_links", []) for status in members.values()]
    links = max([[], *reports], key=len)
    if change is not None:
        note(describe_change(change))
    elif found.staged:
        steps = ", ".join(found.staged)
        note(f"Staged: {steps}. Review with `kvstore cluster plan`, and start with `kvstore cluster commit`.")
    rows = [
        _row(member, members.get(member["name"]), seen_by_peers.get(member["name"]))
        | _stored_fields(found.stored.get(member["name"]))
        for member in newest.raw["members"]
        if newest.epoch
    ]
    rare_columns = [name for name, usual in _RARE_COLUMNS.items() if any(row.get(name, usual) != usual for row in rows)]
    if any(row["epoch"] not in (None, newest.epoch) for row in rows):
        rare_columns.insert(0, "epoch")
    cluster = newest.raw | {"sites": _sites_from_within(newest, members)}
    show_rows(
        "members",
        by_site(rows) if newest.sites else rows,
        (*(("site",) if newest.sites else ()), *_COLUMNS, *rare_columns, "ready"),
        options.output,
        **{name: cluster.get(name) for name in _CLUSTER_FIELDS},
        unanswered=[failure.address for failure in discovered.failures],
        broken_links=links,
        candidates=list(candidates.values()),
        change=msgspec.to_builtins(change),
        staged=found.staged,
        problems=msgspec.to_builtins(found.problems),
        promoted=found.promoted,
    )
    if rows and not wants_json(options.output):
        print(f"\nReplicas per key: N = {newest.replica_count}. Epoch: {newest.epoch}.")
        counts = [row["keys"] for row in rows if row["keys"] is not None]
        if counts and min(counts) < SIMILAR_SHARE * max(counts):
            print(_explain_key_counts(len(rows), newest.replica_count))
        if newest.sites:
            print()
            print_sites(cluster)


def _explain_key_counts(members: int, replicas: int) -> str:
    share = "stores only its share of the keys, and " if members > replicas else ""
    return (
        f"The key counts differ. Each member {share}counts its keys in the background, which can lag by minutes. "
        "The column IN SYNC shows whether the replicas have the same data."
    )


def _sites_from_within(newest: ClusterOverview, members: Mapping[str, NodeStatus]) -> list[Row]:
    """Return the row of each site from the member that reaches most of it, since a cut-off site serves on its own."""
    views = [site for each in members.values() if each.overview.epoch == newest.epoch for site in each.overview.sites]
    rows: list[Row] = []
    for site in newest.sites:
        best = max([site, *(view for view in views if view["name"] == site["name"])], key=itemgetter("available"))
        rows.append({**site, "available": best["available"], "has_local_quorum": best["has_local_quorum"]})
    return rows


def _print_store_problems(options: CliOptions) -> None:
    try:
        for problem in () if options.targets_cluster else with_store(options, read_store_problems):
            note(as_text(problem))
    except KvstoreError as error:
        note(f"Cannot read the problems of the store: {error}")


async def _fetch_status(nodes: Nodes) -> tuple[DiscoveredNodes, ChangeProgress | None, ProblemList]:
    """Query all members, and fetch any membership change and the problems. Raises KvstoreError if none responds."""
    discovered = await AdminClient(nodes).discover()
    if not discovered.statuses:
        raise all_failed_error(discovered.failures)
    newest = max(discovered.statuses, key=_recency)
    members = {
        each.overview.node: each
        for each in discovered.statuses
        if each.overview.is_member_according_to(newest.overview)
    }
    problems = fetch_problems(nodes, discovered, [*members.values()] or [newest])
    change, found = await asyncio.gather(_fetch_change(nodes, newest), problems)
    return discovered, change, found


async def _fetch_change(nodes: Nodes, newest: NodeStatus) -> ChangeProgress | None:
    if newest.overview.epoch > 1:
        with suppress(KvstoreError):
            change = msgspec.convert(await nodes.get_json(PROGRESS, only=newest.address), ChangeProgress)
            return change if is_in_progress(change) else None
    return None


def _recency(status: NodeStatus) -> tuple[int, bool, int]:
    """Return a sort key that ranks nodes by how useful their view of the cluster is.

    The newest membership version ranks highest. Ties go to members, and then to the one that reaches most sites' nodes.
    """
    overview = status.overview
    return overview.epoch, overview.is_member, sum(site["available"] for site in overview.sites)


def _seen_only_by_peers(responding: Mapping[str, NodeStatus], newest: ClusterOverview) -> dict[str, Row]:
    """Return a peer's report on each member that did not respond to this client, but whose heartbeats arrive."""
    silent = {(member.name, member.node_id) for member in newest.members if member.name not in responding}
    return {
        member["name"]: member
        for status in responding.values()
        for member in status.overview.raw["members"]
        if member["state"] == "alive" and (member["name"], member["slot"]) in silent
    }


def _endpoint_warnings(
    discovered: DiscoveredNodes, newest: ClusterOverview, candidates: Mapping[str, Row], seen_by_peers: Container[str]
) -> Iterator[str]:
    """Yield what only this client can know about its endpoints. `candidates` has the nodes that wait to join."""
    unreachable: defaultdict[str, list[str]] = defaultdict(list)
    for failure in discovered.failures:
        if failure.is_permission_denied:
            yield f"{failure.address} denied access: {failure.reason}"
        elif failure.member in seen_by_peers:
            yield (
                f"{failure.member} is alive according to its peers. "
                f"This client cannot query it at {failure.address}: {failure.reason}"
            )
        else:
            unreachable[failure.reason].append(failure.address)
    for reason, addresses in unreachable.items():
        yield f"{', '.join(addresses)} {'is' if len(addresses) == 1 else 'are'} unreachable: {reason}"
    for status in discovered.statuses:
        if status.overview.node not in candidates and not status.overview.is_member_according_to(newest):
            yield f"{status.overview.node} ({status.address}) is not a member; ready: {status.readiness}"


def _row(member: Mapping[str, Any], status: NodeStatus | None, peer_report: Row | None) -> dict[str, Any]:
    """Return the output row for one member.

    Args:
        member: The member's JSON object from the newest cluster overview. All its fields are kept.
        status: The member's own response, which takes precedence, or None if the member did not respond.
        peer_report: The member's JSON object from a peer that sees it alive, if the member did not respond.
    """
    row = {**member, "epoch": None, "ready": "no answer", "convergence": None}
    if status is not None:
        row |= _convergence_fields(status.overview)
        row |= {"state": "alive", "epoch": status.overview.epoch, "ready": status.readiness}
        row["http"] = member.get("http") or status.address.partition("://")[2]
        row["authentication"] = status.overview.authentication
    elif peer_report is not None:
        reasons = "; ".join(peer_report.get("unfit", ()))
        row |= {**peer_report, "ready": f"no: {reasons}" if reasons else "healthy according to peers"}
    return row


def _stored_fields(stored: Mapping[str, int] | None) -> dict[str, Any]:
    if stored is None:
        return dict.fromkeys(("keys", "bytes", "size"))
    return {**stored, "size": format_size(stored["bytes"])}


def _convergence_fields(overview: ClusterOverview) -> dict[str, Any]:
    """Return the output fields that show how far a member's data is in sync with the other replicas.

    These are summary columns for the table, and the complete object for JSON output.
    """
    convergence = overview.convergence
    if convergence is None:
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
