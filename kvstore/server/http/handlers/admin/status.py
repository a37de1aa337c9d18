"""Handles the routes that report on a node and its cluster, and the route for a manual repair.

These are /livez, /readyz, /readyz/weak, /metrics, /v1/stats, /v1/repair, and the read-only routes about placement under
/v1/cluster.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from aiohttp import hdrs
from msgspec import to_builtins
from msgspec.structs import asdict

from kvstore.cluster.model.sites import describe_tolerance
from kvstore.cluster.protocol.versions import LATEST_PROTOCOL, PREVIOUS_PROTOCOL
from kvstore.process.redaction import redact_key
from kvstore.server.auth.visibility import series_filter
from kvstore.server.http.access.authorization import TOKENS_UNCONFIRMED
from kvstore.server.http.access.identification import identity_header
from kvstore.server.http.handlers.admin.cluster_health import cluster_health
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.pipeline.service import HttpService
from kvstore.server.http.responses.problems import Problem
from kvstore.server.http.responses.response import Response, json_response
from kvstore.server.member.cluster_operations import Unreachable
from kvstore.server.member.cluster_view import ClusterView
from kvstore.server.metrics import CONTENT_TYPE
from kvstore.server.problems.availability import judge
from kvstore.server.stats.recent_traffic import cluster_traffic
from kvstore.storage.ballot import version_text
from kvstore.storage.keyspace import partition_of


async def live(context: RequestContext) -> Response:
    """Handle GET /livez, which always succeeds: a node that can respond is alive."""
    response = _health_response("live", ())
    response.headers += identity_header(context.request, context.service.view)
    return response


async def ready(context: RequestContext) -> Response:
    """Handle GET /readyz: respond with 503 and the reasons if clients should use another node."""
    service = context.service
    access = service.access
    unconfirmed = () if access is None or access.keyring.is_fresh(service.wall_ms()) else (TOKENS_UNCONFIRMED,)
    return _readiness_response(context, (*service.view.not_ready_reasons(), *unconfirmed))


async def ready_for_weak(context: RequestContext) -> Response:
    """Handle GET /readyz/weak: respond with 503 and the reasons if the node cannot serve weak and eventual requests."""
    service = context.service
    reasons = list(service.view.not_ready_for_weak_reasons())
    if (access := service.access) is not None:
        now_ms = service.wall_ms()
        if not (access.keyring.is_fresh(now_ms) or access.keyring.has_valid_offline_token(now_ms)):
            reasons.append(f"{TOKENS_UNCONFIRMED}, and it has no valid offline token")
    return _readiness_response(context, reasons)


def _readiness_response(context: RequestContext, reasons: Sequence[str]) -> Response:
    draining = ("the node is stopping",) if context.service.overload.waiters.is_stopping else ()
    return _health_response("ready", (*draining, *reasons))


async def metrics(context: RequestContext) -> Response:
    """Handle GET /metrics: respond with the metrics that the caller may see, in the Prometheus text format."""
    headers = f"Content-Type: {CONTENT_TYPE}\r\nCache-Control: no-store\r\n"
    service, caller = context.service, context.caller
    if service.access is None:
        return Response(200, headers, service.metrics.exposition())
    if caller.name is None and context.route is not None and hdrs.AUTHORIZATION in context.request.headers:
        with suppress(Problem):  # With `--metrics-access open`, a token that cannot be verified counts as none.
            caller = service.access.authenticate(context, context.route)
    return Response(200, headers, service.metrics.exposition(series_filter(caller, service.access.keyring.tokens)))


async def overview(context: RequestContext) -> Response:
    """Handle GET /v1/cluster, which asks other members only with problems=true."""
    service = context.service
    if not context.params.problems:
        return json_response(describe_cluster(service))
    context.exclude_from_latency()  # Waiting for a hung member does not show that this node is overloaded.
    facts = await service.problems.collect()
    fields = to_builtins(describe_cluster(service))
    availability = judge(service.view, facts)
    fields["health"] = to_builtins(cluster_health(service.view, availability, facts.are_tokens_current, context.caller))
    fields |= {"stored": facts.stored_keys(), "staged": facts.staged_steps()}
    as_member = None if service.view.is_outside_cluster else availability
    problems = service.problem_presenter.present(fields, facts, as_member, context.caller, service.wall_ms())
    return json_response(
        fields | {"problems": problems, "promoted": facts.is_promoted, "reported_by": [*facts.reports]}
    )


def describe_cluster(service: HttpService) -> dict[str, Any]:
    """Return the members and the partition placement as this node knows them."""
    view = service.view
    sites = judge(view).sites() if view.topology.sites else []
    removed = {member.name for member in view.topology.removed}
    return {
        "cluster_name": view.cluster_name,
        "cluster_id": view.topology.cluster_id,
        "node": view.node_name,
        "epoch": view.topology.epoch,
        "n": view.topology.n,
        "partitions": view.topology.partitions,
        "protocol": LATEST_PROTOCOL if view.gate.is_open else PREVIOUS_PROTOCOL,
        "members": list(view.members),
        "sites": to_builtins(sites),
        "site_tolerance": describe_tolerance(sites) if sites else None,
        "broken_links": view.broken_links,
        "candidates": [
            {"name": node.name, "peer": node.peer, "zone": node.zone, "was_removed": node.name in removed}
            for node in service.cluster.admin.candidates()
        ],
        "just_admitted": service.cluster.admin.just_admitted(),
        "removed": view.is_removed,
        "placement": view.topology.placement,
        "shared_orders": view.shared_orders,
        "moving": view.topology.moving_partitions,
        "authentication": service.access is not None,
        "restore_unfinished": view.restore_status.is_unfinished,
        "convergence": view.convergence,
    }


async def stats(context: RequestContext) -> Response:
    """Handle GET /v1/stats: respond with the recent request rates and latencies of every member."""
    return json_response(asdict(await context.service.cluster.stats()))


async def recent_traffic(context: RequestContext) -> Response:
    """Handle GET /v1/stats/history: respond with the cluster's request rate, latency and errors for 15 minutes."""
    report = await context.service.cluster.stats(with_traffic=True)
    return json_response(asdict(cluster_traffic(report.members, context.service.wall_ms() / 1000)))


async def hot_keys(context: RequestContext) -> Response:
    """Handle GET /v1/stats/keys: respond with the cluster's busiest keys and prefixes that the caller may read."""
    context.exclude_from_latency()  # Waiting for a hung member does not show that this node is overloaded.
    return json_response(await context.service.cluster.hot_keys(context.caller.permissions))


async def preference_lists(context: RequestContext) -> Response:
    """Handle GET /v1/cluster/homes: list the replicas of each partition, and the nodes that it is moving to."""
    view = context.service.view
    topology = view.topology
    partitions = [
        {
            "replicas": [*map(topology.name_of, owners)],
            "preference": [topology.name_of(node_id) for node_id in node_ids if node_id in owners],
            "arriving": topology.names(set(node_ids) - set(owners)),
        }
        for owners, node_ids in zip(topology.owners, map(view.preference_list, range(topology.partitions)), strict=True)
    ]
    for partition, (_, *future_sets) in zip(partitions, topology.replica_sets, strict=True):
        for node_ids in future_sets:
            partition["future_replicas"] = [*map(topology.name_of, node_ids)]
    return json_response({"epoch": topology.epoch, "partitions": partitions if topology.epoch else []})


async def placement(context: RequestContext) -> Response:
    """Handle GET /v1/cluster/partitions: list a key's replicas, and with versions=true the version on each one."""
    view = context.service.view
    params = context.params
    if not view.topology.epoch:
        raise Problem("quorum-unavailable", "Not a cluster member: this node has no replicas to show. Use a member.")
    versions = await context.service.cluster.versions(params.key, params.timeout_s) if params.versions else None
    topology = view.topology  # read after the await, so that it matches view.members
    partition = partition_of(params.key, topology.partitions)
    return json_response(
        {
            "key": params.key.decode(),
            "logged_as": redact_key(params.key),
            "partition": partition,
            "epoch": topology.epoch,
            "n": topology.n,
            "primary": view.primary(partition),
            "replicas": [_describe_replica(view, node_id, versions) for node_id in view.preference_list(partition)],
        }
    )


def _describe_replica(
    view: ClusterView, node_id: int, versions: Mapping[str, int | Unreachable | None] | None
) -> dict[str, Any]:
    member = next(member for member in view.members if member.node_id == node_id)
    fields: dict[str, Any] = {"name": member.name, "zone": member.zone, "state": member.state}
    if versions is not None:
        version = versions.get(member.name, "unreachable")
        fields["version"] = version_text(version) if isinstance(version, int) else version
    return fields


async def repair(context: RequestContext) -> Response:
    """Handle POST /v1/repair: run anti-entropy for one partition now, instead of waiting for the background run."""
    await context.read_body(0)
    params = context.params
    topology = context.service.view.topology
    if params.partition > (last := topology.partitions - 1):
        detail = f"Invalid parameter 'partition': partitions are numbered from 0 to {last}."
        raise Problem("bad-parameter", detail, parameter="partition", limit=last)
    report = await context.service.cluster.repair(params.partition, params.timeout_s)
    if isinstance(report, str):
        detail = f"Repair failed: the replicas were not compared ({report}). No data was lost. Try again later."
        raise Problem("quorum-unavailable", detail, outcome="none")
    members = (*topology.members, *context.service.view.topology.members)  # the members before and after
    names = {member.node_id: member.name for member in members}
    fields = {"partition": params.partition, "node": names[report.node_id]} | asdict(report)
    del fields["node_id"]
    return json_response(
        fields | {"unreachable": sorted(names.get(node_id, f"slot {node_id}") for node_id in report.unreachable)}
    )


def _health_response(healthy_status: str, reasons: Sequence[str]) -> Response:
    return json_response(
        {"status": f"not {healthy_status}" if reasons else healthy_status, "reasons": reasons}, 503 if reasons else 200
    )
