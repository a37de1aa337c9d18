"""Pages about the node and its cluster: /livez, /readyz and /metrics for what runs it, /v1/cluster, and /v1/repair."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec.structs import asdict

from kvstore.server.http.access.authorization import TOKENS_UNCONFIRMED
from kvstore.server.http.backend import ClusterView, Unreachable
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.response import Problem, Response, json_response
from kvstore.server.metrics import CONTENT_TYPE
from kvstore.storage.ballot import version_text
from kvstore.storage.keyspace import partition_of


async def live(context: RequestContext) -> Response:
    """GET /livez: it answers, so it lives."""
    return _health_response("live", ())


async def ready(context: RequestContext) -> Response:
    """GET /readyz: 503 with reasons while requests had better go elsewhere."""
    service = context.service
    access = context.service.access
    draining = ("the node is stopping",) if service.overload.waiters.is_stopping else ()
    unconfirmed = () if access is None or access.keyring.is_fresh(service.wall_ms()) else (TOKENS_UNCONFIRMED,)
    return _health_response("ready", (*draining, *service.view.not_ready_reasons(), *unconfirmed))


async def metrics(context: RequestContext) -> Response:
    """GET /metrics."""
    headers = f"Content-Type: {CONTENT_TYPE}\r\nCache-Control: no-store\r\n"
    return Response(200, headers, context.service.metrics.exposition())


async def overview(context: RequestContext) -> Response:
    """GET /v1/cluster."""
    view = context.service.view
    return json_response(
        {
            "cluster_name": view.cluster_name,
            "cluster_id": view.topology.cluster_id,
            "node": view.node_name,
            "epoch": view.topology.epoch,
            "n": view.topology.n,
            "partitions": view.topology.partitions,
            "members": list(view.members),
            "candidates": [
                {"name": node.name, "peer": node.peer, "zone": node.zone}
                for node in context.service.backend.admin.candidates()
            ],
            "placement": view.topology.placement,
            "moving": view.topology.moving_partitions,
            "authentication": context.service.access is not None,
            "restore_unfinished": view.is_restore_unfinished,
            "convergence": view.convergence,
        }
    )


async def stats(context: RequestContext) -> Response:
    """GET /v1/stats."""
    return json_response(asdict(await context.service.backend.stats()))


async def preference_lists(context: RequestContext) -> Response:
    """GET /v1/cluster/homes: who holds each partition, and to whom it is on its way."""
    topology = context.service.view.topology
    partitions = [
        {"replicas": [*map(topology.name_of, holding)], "arriving": topology.names(set(all_replicas) - set(holding))}
        for holding, all_replicas in zip(topology.owners, topology.replica_ids, strict=True)
    ]
    return json_response({"epoch": topology.epoch, "partitions": partitions if topology.epoch else []})


async def placement(context: RequestContext) -> Response:
    """GET /v1/cluster/partitions: the replica set of a key, and with versions=true what each replica holds."""
    view = context.service.view
    params = context.params
    if not view.topology.epoch:
        raise Problem("quorum-unavailable", "This node is no member of a cluster, and knows no replicas. Ask a member.")
    versions = await context.service.backend.versions(params.key, params.timeout_s) if params.versions else None
    topology = view.topology  # as it is after the wait, like the members
    partition = partition_of(params.key, topology.partitions)
    return json_response(
        {
            "key": params.key.decode(),
            "partition": partition,
            "epoch": topology.epoch,
            "n": topology.n,
            "primary": view.primary(partition),
            "replicas": [_describe_replica(view, node_id, versions) for node_id in topology.replica_ids[partition]],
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
    """POST /v1/repair: what nodes do by themselves, done by hand."""
    params = context.params
    topology = context.service.view.topology
    if params.partition > (last := topology.partitions - 1):
        detail = f"Parameter 'partition': there is none of that number; they go from 0 to {last}."
        raise Problem("bad-parameter", detail, parameter="partition", limit=last)
    report = await context.service.backend.repair(params.partition, params.timeout_s)
    if isinstance(report, str):
        detail = f"The partition's replicas were not compared: {report}. Nothing is lost by that; try again later."
        raise Problem("quorum-unavailable", detail, outcome="none")
    members = (*topology.members, *context.service.view.topology.members)  # they may have changed meanwhile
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
