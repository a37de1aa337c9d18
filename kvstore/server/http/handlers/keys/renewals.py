"""Lets the renewal of a key with a TTL pass its token's rate limit, like the renewal of a lock.

A client marks a touch or a read with the header KV-Renewal. The node believes the mark only if the key has a TTL that
the request does not shorten, so a request that passes this way never creates, changes or removes a value. Any other
marked request counts as usual.
"""

from dataclasses import replace

from kvstore.cluster.model.requests import ReadOk
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.pipeline.route import Route
from kvstore.server.http.responses.response import Response

LOOKUP_TIMEOUT_FRACTION = 0.25
"""The fraction of a request's timeout that may be spent on reading the key, so that the rest suffices to renew it."""


def renewable(route: Route[RequestContext]) -> Route[RequestContext]:
    """Return the route for a touch or a read, with a variant for the requests that are marked as renewals."""

    async def serve(context: RequestContext) -> Response | None:
        rates = context.service.rates
        assert rates is not None
        ttl_s = await _ttl_after_renewal_s(context)
        rates.admit_renewal(context.caller, (context.request.method, context.name), ttl_s, context.started_s)
        return await route.serve(context)

    return replace(route, renewal=replace(route, serve=serve, serve_fast=None))


async def _ttl_after_renewal_s(context: RequestContext) -> float | None:
    """Return the TTL that the key will have after the request, or None if the request is not a renewal."""
    service = context.service
    if not service.budget.try_reserve(context, context.name):
        return None
    found = await service.cluster.pipeline.node.read(context.name, context.params.timeout_s * LOOKUP_TIMEOUT_FRACTION)
    context.hold_reservation(None)
    if not isinstance(found, ReadOk) or found.record is None or found.record.value is None:
        return None
    left_ms = found.record.expires_at_ms - service.view.cluster_time_ms()
    ttl_ms = context.params.ttl_ms if context.request.method == "POST" else left_ms
    return ttl_ms / 1000 if 0 < left_ms <= ttl_ms else None
