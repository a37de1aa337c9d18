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


async def live(visit: RequestContext) -> Response:
    """GET /livez: it answers, so it lives."""
    return _report("live", ())


async def ready(visit: RequestContext) -> Response:
    """GET /readyz: 503 with reasons while requests had better go elsewhere."""
    service = visit.service
    access = visit.service.access
    draining = ("the node is stopping",) if service.overload.waiters.is_stopping else ()
    unconfirmed = () if access is None or access.keyring.is_fresh(service.wall_ms()) else (TOKENS_UNCONFIRMED,)
    return _report("ready", (*draining, *service.view.not_ready_reasons(), *unconfirmed))


async def measure(visit: RequestContext) -> Response:
    """GET /metrics."""
    headers = f"Content-Type: {CONTENT_TYPE}\r\nCache-Control: no-store\r\n"
    return Response(200, headers, visit.service.metrics.exposition())


async def overview(visit: RequestContext) -> Response:
    """GET /v1/cluster."""
    view = visit.service.view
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
                for node in visit.service.backend.admin.candidates()
            ],
            "placement": view.topology.placement,
            "moving": view.topology.moving_partitions,
            "authentication": visit.service.access is not None,
            "restore_unfinished": view.is_restore_unfinished,
            "convergence": view.convergence,
        }
    )


async def stats(visit: RequestContext) -> Response:
    """GET /v1/stats."""
    return json_response(asdict(await visit.service.backend.stats()))


async def homes(visit: RequestContext) -> Response:
    """GET /v1/cluster/homes: who holds each partition, and to whom it is on its way."""
    topology = visit.service.view.topology
    partitions = [
        {"replicas": [*map(topology.name_of, holding)], "arriving": topology.names(set(asked) - set(holding))}
        for holding, asked in zip(topology.owners, topology.replica_ids, strict=True)
    ]
    return json_response({"epoch": topology.epoch, "partitions": partitions if topology.epoch else []})


async def placement(visit: RequestContext) -> Response:
    """GET /v1/cluster/partitions: the replica set of a key, and with versions=true what each replica holds."""
    view = visit.service.view
    choice = visit.params
    if not view.topology.epoch:
        raise Problem("quorum-unavailable", "This node is no member of a cluster, and knows no replicas. Ask a member.")
    held = await visit.service.backend.versions(choice.key, choice.timeout_s) if choice.versions else None
    topology = view.topology  # as it is after the wait, like the members
    partition = partition_of(choice.key, topology.partitions)
    return json_response(
        {
            "key": choice.key.decode(),
            "partition": partition,
            "epoch": topology.epoch,
            "n": topology.n,
            "primary": view.primary(partition),
            "replicas": [_replica(view, node_id, held) for node_id in topology.replica_ids[partition]],
        }
    )


def _replica(view: ClusterView, node_id: int, held: Mapping[str, int | Unreachable | None] | None) -> dict[str, Any]:
    member = next(member for member in view.members if member.node_id == node_id)
    shown: dict[str, Any] = {"name": member.name, "zone": member.zone, "state": member.state}
    if held is not None:
        version = held.get(member.name, "unreachable")
        shown["version"] = version_text(version) if isinstance(version, int) else version
    return shown


async def repair(visit: RequestContext) -> Response:
    """POST /v1/repair: what nodes do by themselves, done by hand."""
    choice = visit.params
    topology = visit.service.view.topology
    if choice.partition > (last := topology.partitions - 1):
        detail = f"Parameter 'partition': there is none of that number; they go from 0 to {last}."
        raise Problem("bad-parameter", detail, parameter="partition", limit=last)
    report = await visit.service.backend.repair(choice.partition, choice.timeout_s)
    if isinstance(report, str):
        detail = f"The partition's replicas were not compared: {report}. Nothing is lost by that; try again later."
        raise Problem("quorum-unavailable", detail, outcome="none")
    members = (*topology.members, *visit.service.view.topology.members)  # they may have changed meanwhile
    names = {member.node_id: member.name for member in members}
    told = {"partition": choice.partition, "node": names[report.node_id]} | asdict(report)
    del told["node_id"]
    return json_response(
        told | {"unreachable": sorted(names.get(node_id, f"slot {node_id}") for node_id in report.unreachable)}
    )


def _report(good: str, reasons: Sequence[str]) -> Response:
    return json_response({"status": f"not {good}" if reasons else good, "reasons": reasons}, 503 if reasons else 200)
