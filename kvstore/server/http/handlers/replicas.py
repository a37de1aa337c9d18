"""Each replica's own answer, side by side: /v1/replicas. Looking repairs nothing."""

from __future__ import annotations

from codecs import getincrementaldecoder
from hashlib import sha256
from typing import Any

from kvstore.api.error_mapping import rfc3339
from kvstore.api.paths import value_members
from kvstore.cluster.coordination.reading.replica_inspector import KeyComparison, ReplicaCopy, ReplicaInspector
from kvstore.server.auth.rights import Right
from kvstore.server.http.access.authorization import Page, fetch_permitted_page
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.response import Problem, Response, json_response
from kvstore.storage.ballot import version_text
from kvstore.storage.record import is_intent

SHOWN_BYTES_MAX = 64 * 1024
"""Of each replica's value: more than people read. Its digest is of all of it."""


async def list_compared(visit: RequestContext) -> Response:
    """GET /v1/replicas."""
    copies = _copies(visit)
    choice = visit.params
    after = visit.params.after.encode()
    unheard: set[str] = set()

    async def fetch(prefix: bytes, limit: int) -> Page[KeyComparison]:
        page = await copies.page(prefix, after, limit, choice.timeout_s)
        unheard.update(page.unresponsive)
        return [(one.key, one) for one in page.keys], page.next_after

    readable = visit.caller.rights.within(Right.READ, choice.prefix.encode())
    found, following = await fetch_permitted_page(readable, after, choice.limit, fetch)
    live = [one for _, one in found if any(copy.state == "value" for copy in one.copies)]
    shown = [_key(one) for one in live if one.agreement == "different" or not choice.different]
    told = {"keys": shown, "compared": len(live), "unheard": sorted(unheard)}
    return json_response(told if following is None else told | {"next": following.decode()})


async def show_values(visit: RequestContext) -> Response:
    """GET /v1/replicas/values. The key is a parameter, for browsers can't send `..` in a path."""
    copies = _copies(visit)
    left_s = await visit.service.budget.reserve_key(visit, visit.params.key)
    return json_response(_key(await copies.inspect_key(visit.params.key, left_s)))


def _copies(visit: RequestContext) -> ReplicaInspector:
    if not visit.service.view.topology.epoch:
        raise Problem("quorum-unavailable", "This node is no member of a cluster, and knows no replicas. Ask a member.")
    visit.has_waited = True  # for the slowest replica, which says nothing of this node's load
    return visit.service.backend.copies


def _key(one: KeyComparison) -> dict[str, Any]:
    replicas = [_replica(copy) | {"behind": copy in one.behind} for copy in one.copies]
    return {"key": one.key.decode(), "partition": one.partition, "agreement": one.agreement, "replicas": replicas}


def _replica(copy: ReplicaCopy) -> dict[str, Any]:
    told: dict[str, Any] = {"name": copy.node, "state": copy.state}
    if copy.entry is None:
        return told
    record = copy.entry.record
    told["version"] = version_text(record.version)
    if record.expires_at_ms:
        told["expires_at"] = rfc3339(record.expires_at_ms)
    if copy.state == "value" and not is_intent(record):
        told |= {"size": copy.entry.size, "content_type": record.content_type}
        if record.value is not None:
            told |= {"sha256": sha256(record.value).hexdigest(), **_beginning(record.value)}
    return told


def _beginning(value: bytes) -> dict[str, str]:
    """Text stays text where the cut falls into a character."""
    shown = value[:SHOWN_BYTES_MAX]
    try:
        return {"value": getincrementaldecoder("utf-8")().decode(shown, final=len(shown) == len(value))}
    except UnicodeDecodeError:
        return value_members(shown)
