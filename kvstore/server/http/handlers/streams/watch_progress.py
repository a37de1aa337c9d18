"""Handles POST /v1/watch/progress, which tells how many events a watch must deliver to be current."""

from typing import Annotated

from msgspec import Meta, Struct

from kvstore.api.headers.watch_progress import WATCH_ID_PATTERN, WATCHES_PER_REQUEST_MAX, node_id_of
from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.snapshots.restore_status import UNFINISHED
from kvstore.cluster.watching.events import WatchUnavailable
from kvstore.server.http.handlers.streams.event_stream import unavailable
from kvstore.server.http.parsing.json_bodies import decode_json, documented
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.problems import Problem
from kvstore.server.http.responses.response import json_response

BODY_BYTES_MAX = 64 * WATCHES_PER_REQUEST_MAX


class ProgressBody(Struct, forbid_unknown_fields=True):
    watches: Annotated[
        list[Annotated[str, Meta(pattern=WATCH_ID_PATTERN)]],
        Meta(min_length=1, max_length=WATCHES_PER_REQUEST_MAX),
        documented("The `KV-Watch` headers of the watches. All must have the same number before the hyphen."),
    ]


async def post_progress(context: RequestContext) -> None:
    _request_progress(context, await context.read_body(BODY_BYTES_MAX))


def begin_progress(context: RequestContext, body: bytes) -> None:
    """Handle a request whose whole body has arrived, without a task."""
    context.body_bytes = context.service.bodies.account_for(body, BODY_BYTES_MAX)
    _request_progress(context, body)


def _request_progress(context: RequestContext, body: bytes) -> None:
    watch_ids = decode_json(body, ProgressBody).watches
    node_id, *other_node_ids = set(map(node_id_of, watch_ids))
    if other_node_ids:
        raise invalid_parameter("watches", "one request can only name the watches of one node")
    if context.service.view.restore_status.is_unfinished:
        raise Problem("restore-unfinished", f"Restore unfinished: {UNFINISHED}.")
    try:
        watches = context.service.cluster.watches()
    except WatchUnavailable as error:
        raise unavailable(error) from None
    if (access := context.service.access) is not None:
        access.pass_secret_to_watches(context, watch_ids)
    context.exclude_from_latency()
    watches.request_progress(node_id, watch_ids, lambda events: context.send(json_response({"events": events})))
