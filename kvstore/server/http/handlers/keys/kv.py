"""Handles GET, HEAD, PUT and DELETE of /v1/kv/{key}.

This is the hot path of the server. Every added call or allocation here slows down most requests. The handlers send the
response through the RequestContext, possibly before they return. They store parsed headers in
RequestContext.parse_cache, because clients send the same headers again and again.
"""

from functools import partial
from typing import Any

import msgspec
from msgspec.structs import astuple, replace

from kvstore.api.failures.error_mapping import expires_in_s
from kvstore.api.headers.sessions import HEADER as SESSION
from kvstore.api.limits import DEFAULT_CONTENT_TYPE
from kvstore.api.paths import COPY, VALUE_LENGTH
from kvstore.api.rules.validation import reject_with_bound
from kvstore.cluster.commands.command import Command, Kind, OnOutcome
from kvstore.cluster.commands.sessions import record_read
from kvstore.cluster.model.consistency import BOUNDED, Level
from kvstore.cluster.model.history import Author
from kvstore.cluster.model.operations import AtomicOperation, SetAction
from kvstore.cluster.model.requests import (
    Condition,
    Conflict,
    FencedReadOutcome,
    FencingToken,
    NodeOverloaded,
    ReadOk,
    ReadRequest,
    VersionMissing,
    WriteOk,
)
from kvstore.errors import KvstoreError
from kvstore.server.http.handlers.commands.retry_keys import put_request_id
from kvstore.server.http.handlers.commands.submitter import RequestSubmitter, run
from kvstore.server.http.handlers.keys import atomic_operations
from kvstore.server.http.parsing.conditions import (
    IDEMPOTENCY_KEY,
    Preconditions,
    fence_from_headers,
    parse_preconditions,
    queue_ticket_from_headers,
    write_condition,
)
from kvstore.server.http.parsing.media_types import content_type_to_store, require_acceptable
from kvstore.server.http.pipeline import sessions
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.failures import key_problem, version_lost_problem
from kvstore.server.http.responses.problems import Problem
from kvstore.server.http.responses.receipts import (
    ESTIMATE,
    age_field,
    delivery_flags,
    flag_fields,
    format_receipt,
    proven_age_field,
)
from kvstore.server.http.responses.response import JSON_HEADERS, NOSNIFF, Response
from kvstore.server.member.cluster_view import ClusterView
from kvstore.storage.ballot import unix_ms_of, version_text
from kvstore.storage.record import Record

_SANDBOX = "Content-Security-Policy: sandbox\r\n"
"""The header that stops a stored HTML page from running scripts in this node's origin when a browser opens it."""
QUEUE_TICKETS_MAX = 16
"""The number of keys for which one connection remembers the client's queue ticket (the `KV-Turn` header). The limit
bounds memory use.
"""

_encode = msgspec.json.Encoder().encode


class WriteReceipt(msgspec.Struct, gc=False):
    """The JSON body of the response to a successful write."""

    key: str
    version: str
    consistency: str
    acks: int
    """The number of replicas that had the write on disk when the response was sent."""
    replicas: int


class _WriteHeaders(msgspec.Struct, frozen=True, gc=False):
    """The parsed headers of a PUT or DELETE request."""

    condition: Condition
    preconditions: Preconditions | None
    """The conditional headers that the cluster cannot check atomically with a write, such as a list of several ETags.
    """
    fence: FencingToken | None
    content_type: str
    queue_ticket: int | None
    author: Author
    is_copy: bool
    has_session: bool


async def get(context: RequestContext) -> None:
    await sessions.require_seen(context, context.name)
    begin_get(context, b"")


def begin_get(context: RequestContext, body: bytes) -> None:
    """Start a read of a key without creating an asyncio task. Requests that bypass aiohttp's parser enter here."""
    params = context.params
    cache_key = ("read", params.level)
    parsed = context.parse_cache.get(cache_key)
    if parsed is None:
        headers = context.request.headers
        parsed = parse_preconditions(headers), fence_from_headers(headers, params.level, is_read=True)
        if parsed[0] is None:  # The next request may have other ETags.
            context.parse_cache[cache_key] = parsed
    condition, fence = parsed
    read = ReadRequest(context.name, params.level, params.reads_needed, params.timeout_s, fence, params.at_least)
    if params.max_staleness_s is not None:
        reject_with_bound(fence=fence)
        in_session = context.session is not None or _is_python_session(context)
        read = replace(read, max_staleness_s=params.max_staleness_s, in_session=in_session)
    respond: OnOutcome = partial(context.build_and_send, _read_response, context, read, condition)
    if fence is not None and context.session is not None:
        record_conflict = context.service.cluster.pipeline.sessions.record_conflict
        respond = partial(record_conflict, context.session, read.key, read.timeout_s, respond)
    if context.service.budget.try_reserve(context, context.name):
        context.service.cluster.begin_read(read, respond)
    else:
        context.run_in_task(partial(_read_after_waiting, context, read, respond))


async def _read_after_waiting(context: RequestContext, read: ReadRequest, respond: OnOutcome) -> None:
    """Wait until memory can be reserved for the value, then start the read."""
    left_s = await context.service.budget.reserve_key(context, read.key)
    context.service.cluster.begin_read(replace(read, timeout_s=left_s), respond)


async def put_or_delete(context: RequestContext) -> None:
    """Handle PUT or DELETE of a key. A request with invalid headers is rejected before its body is read."""
    is_put = context.request.method == "PUT"
    write_headers = _check_headers(context)
    body = await context.read_body(context.service.value_bytes_max if is_put else 0)
    level = context.params.level
    context.reparse_query()
    if context.params.level is not level:  # A policy has changed, and the new level may not allow the headers.
        write_headers = _check_headers(context)
    _write(context, write_headers, body if is_put else None)


def begin_put(context: RequestContext, body: bytes) -> None:
    """Handle a PUT of a key whose whole body has already arrived, without creating an asyncio task."""
    write_headers = _check_headers(context)
    context.body_bytes = context.service.bodies.account_for(body, context.service.value_bytes_max)
    _write(context, write_headers, body)


def _check_headers(context: RequestContext) -> _WriteHeaders:
    """Return a write's parsed headers. Reject an unconditional strong write if its key's queue is too long."""
    cache_key = (context.request.method, context.params.level, context.caller.name)
    parsed: _WriteHeaders | None = context.parse_cache.get(cache_key)
    if parsed is None:
        parsed = context.parse_cache[cache_key] = _parse_write_headers(context)
    elif parsed.condition.kind or parsed.queue_ticket is not None:  # The cached ones belong to an earlier request.
        condition, preconditions = write_condition(context.request.headers, context.params.level)
        ticket = queue_ticket_from_headers(context.request.headers)
        parsed = replace(parsed, condition=condition, preconditions=preconditions, queue_ticket=ticket)
    is_hot = context.name in context.service.overload.hot_keys
    if is_hot and context.params.level is Level.STRONG and not parsed.condition.kind:
        context.service.overload.check_hot_key(context.name, context.started_s)
    return parsed


def _write(context: RequestContext, write_headers: _WriteHeaders, value: bytes | None) -> None:
    """Start a put, or a delete if `value` is None."""
    params, key = context.params, context.name
    condition, preconditions, fence, content_type, queue_ticket, author, is_copy, has_session = astuple(write_headers)
    context.body = value or b""  # The lookup of a rejected retry needs it again.
    if params.keep_ttl:
        context.run_in_task(partial(atomic_operations.write, context, SetAction(value, content_type, True)))
        return
    retry_key = request_id = None
    if params.idempotency or IDEMPOTENCY_KEY in context.request.headers:
        retry_key, request_id = put_request_id(context, value, content_type, condition, fence)
    if condition.kind and (retry_key is None or request_id is not None):
        remembered_ticket = context.client.queue_tickets.pop(key, 0)
        queue_ticket = remembered_ticket if queue_ticket is None else queue_ticket
    action, submitter = SetAction(value, content_type), RequestSubmitter(context, preconditions, is_copy)
    operations = [
        (key, AtomicOperation(action, condition, None, fence, params.ttl_ms, queue_ticket or 0, 0, request_id))
    ]
    level, needed, timeout_s = params.level, params.writes_needed, params.timeout_s
    command = Command(Kind.WRITE, operations, level, needed, timeout_s, author, submitter, retry_key, params.at_least)
    if has_session or preconditions:
        command.session = sessions.attach(context)
        command.condition_for = None if preconditions is None else preconditions.condition_for
    respond = partial(context.build_and_send, _write_response, context, command)
    if not context.service.cluster.pipeline.begin_plain(command, respond):
        context.run_in_task(partial(_write_in_stages, context, command))


async def _write_in_stages(context: RequestContext, command: Command) -> Response:
    outcome = await run(context, command)
    respond = _write_response if command.kind is Kind.WRITE else atomic_operations.response
    return respond(context, command, outcome)


def _write_response(context: RequestContext, command: Command, outcome: Any) -> Response:
    """Build the response to a write from its outcome. Raises Problem if the write failed."""
    key, operation = command.operations[0]
    level, view = command.level, context.service.view
    if not isinstance(outcome, WriteOk):
        raise _write_problem(context, command, outcome)
    version = version_text(outcome.version)
    receipt = format_receipt(view, level, command.needed, outcome.acks, outcome.replicas)
    if outcome.hinted:
        receipt += flag_fields(delivery_flags(outcome))
    etag = "" if operation.action.value is None else f'ETag: "{version}"\r\n'  # type: ignore[union-attr]
    body = _encode(WriteReceipt(key.decode(), version, level, outcome.acks, view.topology.n))
    return Response(200, f"{etag}{JSON_HEADERS}KV-Receipt: {receipt}\r\n", body)


def _write_problem(context: RequestContext, command: Command, outcome: Any) -> KvstoreError:
    key, operation = command.operations[0]
    problem = atomic_operations.write_problem(context, command, outcome)
    context.idempotency.has_record = operation.request_id is not None and isinstance(outcome, Conflict)
    if isinstance(outcome, NodeOverloaded) and not operation.condition.kind:
        context.service.overload.note_hot_key(key, outcome.retry_after_s, command.timeout_s)
    if isinstance(outcome, Conflict) and outcome.queue_ticket:
        if len(context.client.queue_tickets) >= QUEUE_TICKETS_MAX:
            context.client.queue_tickets.clear()
        context.client.queue_tickets[key] = outcome.queue_ticket
        context.exclude_from_latency()
        problem.fields = {**problem.fields, "turn": outcome.queue_ticket}
    return problem


def _read_response(
    context: RequestContext, read: ReadRequest, condition: Preconditions | None, found: FencedReadOutcome
) -> Response:
    """Build the response to a read from its outcome. Raises Problem if the read failed or found no value."""
    view = context.service.view
    if not isinstance(found, ReadOk):
        if isinstance(found, VersionMissing):
            raise version_lost_problem(view, read, found, has_session=context.session is not None)
        raise key_problem(view, read, found)
    record = found.record
    is_bounded = read.max_staleness_s is not None
    receipt = format_receipt(view, BOUNDED if is_bounded else read.level, read.needed, found.acks, found.replicas)
    if is_bounded:
        receipt += proven_age_field(found.age_s)
    elif record is not None and read.level is not Level.STRONG:
        receipt += age_field(unix_ms_of(record.version), context.service.wall_ms())
    if found.is_estimate:
        receipt += ESTIMATE
    if context.session is not None:
        record_read(context.session, read.key, found)
    try:  # 404 and 406 take precedence over conditional headers (RFC 9110, section 13.2.1).
        if record is None or record.value is None:
            deleted_header = "" if record is None else f"KV-Deleted: {version_text(record.version)}\r\n"
            raise Problem("not-found", "Not found: the key does not exist.", outcome="none", headers=deleted_header)
        require_acceptable(context.request.headers, record.content_type)
        if condition is not None and not condition.is_met(record.version):
            raise _precondition_failed(record.version)
        if not found.is_estimate and (
            record.version <= context.params.newer_than
            or (condition is not None and condition.client_has_version(record.version))
        ):
            return Response(304, f"{_version_headers(view, record)}KV-Receipt: {receipt}\r\n", b"")
    except Problem as problem:
        problem.receipt_header = receipt
        raise
    sandbox = "" if record.content_type == DEFAULT_CONTENT_TYPE else _SANDBOX
    headers = (
        f"{_version_headers(view, record)}Content-Type: {record.content_type}\r\n{sandbox}{NOSNIFF}"
        f"{VALUE_LENGTH}: {len(record.value)}\r\nKV-Receipt: {receipt}\r\n"
    )
    if found.is_estimate and context.session is None and _is_python_session(context):
        headers += sessions.estimate_header(read.key, found.change_version)
    return Response(200, headers, record.value)


def _is_python_session(context: RequestContext) -> bool:
    """Return True if a get may belong to a session of the Python client, which sends only `at-least`."""
    return "at-least=" in context.query


def _version_headers(view: ClusterView, record: Record) -> str:
    """Return the header lines that give a value's version and expiry, and tell caches to revalidate every time."""
    lines = f'ETag: "{record.version:016x}"\r\nCache-Control: no-cache\r\n'
    left_s = expires_in_s(record, view.cluster_time_ms()) if record.expires_at_ms else None
    return lines if left_s is None else f"{lines}KV-Expires-In: {left_s:.1f}\r\n"


def _parse_write_headers(context: RequestContext) -> _WriteHeaders:
    """Parse and validate the headers of a PUT or DELETE request. Raises Problem."""
    headers, level = context.request.headers, context.params.level
    require_acceptable(headers, "application/json")
    condition, preconditions = write_condition(headers, level)
    fence = fence_from_headers(headers, level, is_read=False)
    content_type = content_type_to_store(headers) if context.request.method == "PUT" else ""
    ticket = queue_ticket_from_headers(headers)
    flags = COPY in headers, SESSION in headers
    return _WriteHeaders(condition, preconditions, fence, content_type, ticket, context.author, *flags)


def _precondition_failed(version: int) -> Problem:
    current = version_text(version)
    detail = f"Precondition failed: the key has version {current}, so the request's conditional headers are not met."
    return Problem("version-mismatch", detail, outcome="none", version=current)
