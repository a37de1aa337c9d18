"""Gives the retry of a batch, a prefix delete, or a lock, election or vote request its first response."""

import re
from collections.abc import Awaitable, Callable
from functools import partial

from kvstore.api.idempotency.fingerprints import http_request_fingerprint
from kvstore.api.paths import BATCH, LISTING
from kvstore.cluster.commands.command import Command, Kind
from kvstore.cluster.commands.retries.recorded_responses import Replay
from kvstore.cluster.model.consistency import Level, quorum_size
from kvstore.errors import KvstoreError
from kvstore.server.http.handlers.commands.retry_keys import has_key, retry_key
from kvstore.server.http.handlers.commands.submitter import RequestSubmitter, explained
from kvstore.server.http.pipeline.context import Handler, RequestContext
from kvstore.server.http.responses.response import REPLAYED, Response

RESPONSE_IS_RECORDED = " This response is stored for its Idempotency-Key. To run the request again, use a new key."
_RETRYABLE_STATUSES = (401, 429, 503, 507)
"""A response with one of these statuses is not recorded, so that a retry runs the request again."""
_RECEIPT = re.compile(r"KV-Receipt: consistency=(\w+), n=(\d+), (?:needed=(\d+), )?")

type Complete = Callable[[RequestContext, Command, Replay], Awaitable[Response | None]]
"""Completes the success of a first attempt for its retry, and returns the response if that differs."""


class _RecordedSubmitter(RequestSubmitter, frozen=True):
    def fingerprint(self, command: Command) -> bytes:
        http, params, body = self.context.request, self.context.params, self.context.body or b""
        path = http.raw_path.partition("?")[0]
        page = (params.prefix, params.after, params.limit, params.all) if path == LISTING else None
        return http_request_fingerprint(http.method, path, http.headers.get("KV-Lock-Token"), page, body)


def idempotent(serve: Handler, body_bytes_max: int, complete: Complete | None = None) -> Handler:
    """Wrap a handler so that it runs at most once for each Idempotency-Key. A route with `w` must pass `complete`."""

    async def respond(context: RequestContext) -> tuple[Response, bool]:
        has_timed_out = False
        try:
            response = await serve(context)
        except KvstoreError as error:
            has_timed_out = error.code == "timeout"  # Only a read times out, so nothing was changed.
            error.detail += RESPONSE_IS_RECORDED if error.code == "outcome-unknown" else ""
            response = context.error_response(error)
        return response, not (has_timed_out or response.status in _RETRYABLE_STATUSES)

    async def serve_once(context: RequestContext) -> Response:
        if not has_key(context) or context.request.method in ("GET", "HEAD"):
            return await serve(context)
        command, is_batch = await _command_of(context, body_bytes_max), context.request.raw_path.startswith(BATCH)
        run_once = context.service.cluster.pipeline.retries.responses.run_once
        response = await explained(context, run_once(command, partial(respond, context), is_batch=is_batch))
        return await _replayed(context, command, response, complete) if isinstance(response, Replay) else response

    return serve_once


async def look_up_recorded(
    body_bytes_max: int, complete: Complete | None, context: RequestContext
) -> Callable[[], Awaitable[Response]]:
    """Find the stored response to a request whose handler is wrapped in idempotent()."""
    command = await _command_of(context, body_bytes_max)
    replay = await context.service.cluster.pipeline.retries.responses.look_up(command)
    return lambda: _replayed(context, command, replay(), complete)


async def _command_of(context: RequestContext, body_bytes_max: int) -> Command:
    context.body = await context.read_body(body_bytes_max)
    params, submitter = context.params, _RecordedSubmitter(context)
    options = params.level, params.writes_needed, params.timeout_s, context.author
    command = Command(Kind.BULK, (), *options, submitter, retry_key(context))
    context.traced_keys = command.record_keys
    return command


async def _replayed(context: RequestContext, command: Command, first: Replay, complete: Complete | None) -> Response:
    if complete and first.status == 200 and (response := await explained(context, complete(context, command, first))):
        return response
    return Response(first.status, first.headers + REPLAYED, first.body)


def quorum_of(first: Replay) -> tuple[Level, int]:
    """Return the level of a recorded success, and the number of replicas that its writes are known to have reached."""
    receipt = _RECEIPT.search(first.headers)
    assert receipt is not None
    level = Level(receipt[1])
    return level, int(receipt[3] or quorum_size(level, int(receipt[2]), None))
