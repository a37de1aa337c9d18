"""Handles /v1/replicas, which shows what each replica stores for a key. These requests never repair a replica."""

from codecs import getincrementaldecoder
from hashlib import sha256
from typing import Any

from kvstore.api.failures.error_mapping import rfc3339
from kvstore.api.paths import value_fields
from kvstore.cluster.coordination.reading.replica_inspector import KeyComparison, ReplicaCopy, ReplicaInspector
from kvstore.server.auth.permissions import Permission
from kvstore.server.http.access.paging import Page, fetch_permitted_page
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.problems import Problem
from kvstore.server.http.responses.response import Response, json_response
from kvstore.storage.ballot import version_text
from kvstore.storage.record import is_intent

SHOWN_BYTES_MAX = 64 * 1024
"""How many bytes of each replica's value are returned for inspection. The SHA-256 in the response covers the whole
value.
"""


async def list_compared(context: RequestContext) -> Response:
    """Handle GET /v1/replicas: compare the replicas of one page of keys."""
    inspector = _inspector(context)
    params = context.params
    after = context.params.after.encode()
    unresponsive: set[str] = set()

    async def fetch(prefix: bytes, limit: int) -> Page[KeyComparison]:
        page = await inspector.page(prefix, after, limit, params.timeout_s)
        unresponsive.update(page.unresponsive)
        return [(compared.key, compared) for compared in page.keys], page.next_after

    readable = context.caller.permissions.permitted_ranges(Permission.READ, params.prefix.encode())
    found, next_after = await fetch_permitted_page(readable, after, params.limit, fetch)
    live = [compared for _, compared in found if any(copy.state == "value" for copy in compared.copies)]
    shown = [_describe_key(compared) for compared in live if compared.agreement == "different" or not params.different]
    fields = {"keys": shown, "compared": len(live), "unheard": sorted(unresponsive)}
    return json_response(fields if next_after is None else fields | {"next": next_after.decode()})


async def show_values(context: RequestContext) -> Response:
    """Handle GET /v1/replicas/values: respond with each replica's value for one key.

    The key is a query parameter, because browsers cannot send `..` in a path.
    """
    inspector = _inspector(context)
    left_s = await context.service.budget.reserve_key(context, context.params.key)
    return json_response(_describe_key(await inspector.inspect_key(context.params.key, left_s)))


def _inspector(context: RequestContext) -> ReplicaInspector:
    if not context.service.view.topology.epoch:
        raise Problem("quorum-unavailable", "Not a cluster member: this node has no replicas to show. Use a member.")
    context.exclude_from_latency()  # it waits for the slowest replica, which says nothing about this node's load
    return context.service.cluster.copies


def _describe_key(compared: KeyComparison) -> dict[str, Any]:
    replicas = [_describe_replica(copy) | {"behind": copy in compared.behind} for copy in compared.copies]
    return {
        "key": compared.key.decode(),
        "partition": compared.partition,
        "agreement": compared.agreement,
        "replicas": replicas,
    }


def _describe_replica(copy: ReplicaCopy) -> dict[str, Any]:
    fields: dict[str, Any] = {"name": copy.node, "state": copy.state}
    if copy.entry is None:
        return fields
    record = copy.entry.record
    fields["version"] = version_text(record.version)
    if record.expires_at_ms:
        fields["expires_at"] = rfc3339(record.expires_at_ms)
    if copy.state == "value" and not is_intent(record):
        fields |= {"size": copy.entry.size, "content_type": record.content_type}
        if record.value is not None:
            fields |= {"sha256": sha256(record.value).hexdigest(), **_value_preview(record.value)}
    return fields


def _value_preview(value: bytes) -> dict[str, str]:
    """Return the first bytes of a value as JSON fields. A text value stays text even if the cut splits a character."""
    shown = value[:SHOWN_BYTES_MAX]
    try:
        return {"value": getincrementaldecoder("utf-8")().decode(shown, final=len(shown) == len(value))}
    except UnicodeDecodeError:
        return value_fields(shown)
