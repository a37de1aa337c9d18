"""Handles GET /v1/cluster/health, which says whether all keys are served, and whether some members may stop."""

from collections.abc import Collection

from msgspec.structs import asdict, replace

from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.sites import site_of
from kvstore.server.auth.keyring import Caller
from kvstore.server.http.access.authorization import TOKENS_UNCONFIRMED
from kvstore.server.http.parsing.parameters import QueryParams
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.problems import Problem
from kvstore.server.http.responses.response import Response, json_response
from kvstore.server.member.cluster_view import ClusterView
from kvstore.server.problems.availability import Availability, judge
from kvstore.server.problems.cluster_health import ClusterHealth, describe_health


async def check(context: RequestContext) -> Response:
    service, view = context.service, context.service.view
    if service.access is not None and context.caller.name is None:
        return _check_without_token(view, service.access.keyring.is_fresh(service.wall_ms()), context.caller)
    if service.problems.is_full:  # The collector would return an earlier result, from before a member stopped.
        detail = "Node overloaded: too many health checks are waiting. Try again."
        raise Problem("overloaded", detail, headers="Retry-After: 1\r\n", retry_after_s=1.0)
    context.exclude_from_latency()  # Waiting for a hung member does not show that this node is overloaded.
    facts = await service.problems.collect()
    stopped = () if view.is_outside_cluster else _members_to_stop(view.topology, context.params)
    health = cluster_health(view, judge(view, facts), facts.are_tokens_current, context.caller, stopped)
    return json_response(asdict(health), 200 if health.serves_all_keys else 503)


def _check_without_token(view: ClusterView, are_tokens_current: bool, caller: Caller) -> Response:
    """Respond with only the verdict, which the heartbeats give. Such a caller causes no work on other members."""
    health = cluster_health(view, judge(view), are_tokens_current, caller)
    summary = "The cluster serves all keys."
    if not health.serves_all_keys:
        summary = "Requests through this node fail for some or all keys. Send a token to get the reason."
    fields = {"serves_all_keys": health.serves_all_keys, "summary": summary, "is_conclusive": health.is_conclusive}
    if health.fails_only_for_policies:
        fields["fails_only_for_policies"] = True
    return json_response(fields, 200 if health.serves_all_keys else 503)


def cluster_health(
    view: ClusterView,
    availability: Availability,
    are_tokens_current: bool,
    caller: Caller,
    stopped: Collection[str] = (),
) -> ClusterHealth:
    if view.is_outside_cluster:
        summary = f"{view.node_name} is not a serving member of a cluster, so it cannot say whether keys are served."
        return replace(describe_health(availability, (), summary, caller.permissions), summary=summary)
    obstacle = ""
    if view.restore_status.is_unfinished:
        obstacle = "The cluster serves no keys, because a restore is unfinished."
    elif not are_tokens_current:
        obstacle = f"Requests to {view.node_name} fail: {TOKENS_UNCONFIRMED}."
    return describe_health(availability, stopped, obstacle, caller.permissions)


def _members_to_stop(topology: Topology, params: QueryParams) -> set[str]:
    """Return the names of the members that the query leaves out. Raises BadRequest for an unknown name."""
    if unknown := [name for name in params.without if name not in topology.by_name]:
        raise invalid_parameter("without", f"the cluster has no member named {unknown[0]!a:.80}")
    zones = {member.zone for member in topology.members if member.zone}
    if unknown := [zone for zone in params.without_zone if zone not in zones]:
        raise invalid_parameter("without-zone", f"the cluster has no zone named {unknown[0]!a:.80}")
    if unknown := [site for site in params.without_site if site not in topology.sites]:
        raise invalid_parameter("without-site", f"the cluster has no site named {unknown[0]!a:.80}")
    stopped = {zone for zone in zones if zone in params.without_zone or site_of(zone) in params.without_site}
    return {*params.without, *(member.name for member in topology.members if member.zone in stopped)}
