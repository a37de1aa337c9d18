"""Handles GET, HEAD, PUT and DELETE of /v1/kv/{key}.

This is the hot path of the server. Every added call or allocation here slows down most requests. The handlers send the
response through the RequestContext, possibly before they return. They store parsed headers in
RequestContext.parse_cache, because clients send the same headers again and again.
"""

from functools import partial

import msgspec
from msgspec.structs import astuple, replace

from kvstore.api.failures.error_mapping import expires_in_s
from kvstore.api.idempotency.request_ids import LOGGED, from_uuid7
from kvstore.api.limits import DEFAULT_CONTENT_TYPE
from kvstore.api.paths import COPY, VALUE_LENGTH
from kvstore.api.rules.validation import invalid_parameter, reject_with_bound
from kvstore.cluster.model.consistency import BOUNDED, Level
from kvstore.cluster.model.history import Author
from kvstore.cluster.model.operations import SetAction
from kvstore.cluster.model.requests import (
    Condition,
    Conflict,
    FencedReadOutcome,
    FencingToken,
    NodeOverloaded,
    NoDiskSpace,
    ReadOk,
    ReadRequest,
    VersionMissing,
    WriteOk,
    WriteOutcome,
    WriteRequest,
)
from kvstore.server.http.admission.value_budget import SMALL_BYTES
from kvstore.server.http.handlers.copies import require_not_promoted
from kvstore.server.http.handlers.keys import atomic_operations
from kvstore.server.http.idempotency import keys, uuids
from kvstore.server.http.parsing.conditions import (
    IDEMPOTENCY_KEY,
    Preconditions,
    fence_from_headers,
    parse_preconditions,
    queue_ticket_from_headers,
    retry_condition,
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
from kvstore.server.member.cluster_operations import OnOutcome
from kvstore.server.member.cluster_view import ClusterView
from kvstore.storage.ballot import unix_ms_of, version_text
from kvstore.storage.record import Record
from kvstore.storage.request_log import RequestId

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


async def get(context: RequestContext) -> None:
    await sessions.require_seen(context, context.name, is_read=True)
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
    if fence is not None:
        respond = sessions.recording_conflict(context, read.key, respond)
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
    await sessions.require_seen(context, context.name, is_read=False)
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


def _write(
    context: RequestContext, write_headers: _WriteHeaders, value: bytes | None, request_id: RequestId | None = None
) -> None:
    """Start a put, or a delete if `value` is None. `request_id` is given once uuids.prepare() has accepted it.

    A write that keeps the TTL, or that needs an idempotency record, runs as an atomic operation.
    """
    params = context.params
    condition, preconditions, fence, content_type, queue_ticket, _, is_copy = astuple(write_headers)
    if is_copy:
        context.run_in_task(partial(_write_unless_promoted, context, write_headers, value))
        return
    above = context.service.cluster.write_above(params.at_least) if params.at_least else 0
    has_key = bool(params.idempotency) or IDEMPOTENCY_KEY in context.request.headers
    if has_key and request_id is None and not params.keep_ttl and preconditions is None:
        if (uuid := keys.uuid_of(context)) is None:
            request_id = keys.request_id_of(context, b"delete" if value is None else b"put", value)
            params = context.params
        else:
            request_id = from_uuid7(uuid, uuids.put_checksum(value, content_type, condition, fence, params.ttl_ms))
            if not uuids.is_ready(context, request_id):
                context.run_in_task(partial(_write_after_preparing, context, write_headers, value, request_id))
                return
    if params.keep_ttl or (has_key and request_id is None):
        context.body = value or b""
        context.run_in_task(partial(atomic_operations.write, context, SetAction(value, content_type, params.keep_ttl)))
        return
    if condition.kind:
        remembered_ticket = context.client.queue_tickets.pop(context.name, 0)
        queue_ticket = remembered_ticket if queue_ticket is None else queue_ticket
    write = WriteRequest(
        key=context.name,
        value=value,
        content_type=content_type,
        level=params.level,
        needed=params.writes_needed,
        timeout_s=params.timeout_s,
        condition=condition,
        ttl_ms=params.ttl_ms,
        fence=fence,
        queue_ticket=queue_ticket or 0,
        request_id=request_id,
        above=above,
    )
    stored, sent = context.service.cluster.sizes.size_bound(write.key), len(value or b"")
    is_small = stored is not None and stored + sent <= SMALL_BYTES
    if is_small or context.service.budget.try_reserve_sizes(context, stored, sent):
        _begin_write(context, write, write_headers)
    else:
        context.run_in_task(partial(_write_after_waiting, context, write, write_headers))


async def _write_unless_promoted(context: RequestContext, write_headers: _WriteHeaders, value: bytes | None) -> None:
    await require_not_promoted(context)
    _write(context, replace(write_headers, is_copy=False), value)


async def _write_after_preparing(
    context: RequestContext, write_headers: _WriteHeaders, value: bytes | None, request_id: RequestId
) -> None:
    await uuids.prepare(context, request_id)
    _write(context, write_headers, value, request_id)


async def _write_after_waiting(context: RequestContext, write: WriteRequest, headers: _WriteHeaders) -> None:
    """Wait until memory can be reserved for the value, then start the write."""
    left_s = await context.service.budget.reserve_key(context, write.key, len(write.value or b""))
    _begin_write(context, replace(write, timeout_s=left_s), headers)


def _begin_write(context: RequestContext, write: WriteRequest, headers: _WriteHeaders) -> None:
    """Send a put or delete to the cluster.

    With preconditions, the first attempt only finds out the current version. If that version satisfies the
    preconditions, a second attempt writes on the condition that the key still has it.
    """
    respond: OnOutcome = partial(context.build_and_send, _write_response, context, write)
    if context.session is not None:
        respond = sessions.recording_conflict(context, write.key, respond)
    if (preconditions := headers.preconditions) is None:
        context.service.cluster.begin_write(write, respond, headers.author)
        return

    def on_first_outcome(outcome: WriteOutcome) -> None:  # not recursive, which would be a reference cycle
        if (found := retry_condition(preconditions, outcome)) is None:
            respond(outcome)
        else:
            context.service.cluster.begin_write(replace(write, condition=found), respond, headers.author)

    context.service.cluster.begin_write(write, on_first_outcome, headers.author)


def _write_response(context: RequestContext, write: WriteRequest, outcome: WriteOutcome) -> Response:
    """Build the response to a write from its outcome. Raises Problem if the write failed."""
    level = write.level
    view = context.service.view
    if not isinstance(outcome, WriteOk):
        if isinstance(outcome, NoDiskSpace) and not outcome.is_for_history and _may_drop_key(context, write):
            raise invalid_parameter("idempotency", keys.DELETE_WITHOUT_KEY)
        problem = key_problem(view, write, outcome)
        context.idempotency.has_record = write.request_id is not None and isinstance(outcome, Conflict)
        if isinstance(outcome, NodeOverloaded) and not write.condition.kind:
            context.service.overload.note_hot_key(write.key, outcome.retry_after_s, write.timeout_s)
        if isinstance(outcome, Conflict) and outcome.queue_ticket:
            if len(context.client.queue_tickets) >= QUEUE_TICKETS_MAX:
                context.client.queue_tickets.clear()
            context.client.queue_tickets[write.key] = outcome.queue_ticket
            context.exclude_from_latency()
            problem.fields = {**problem.fields, "turn": outcome.queue_ticket}
        raise problem
    if context.session is not None:
        context.session.record(write.key, outcome.version)
    version = version_text(outcome.version)
    receipt = format_receipt(view, level, write.needed, outcome.acks, outcome.replicas)
    if outcome.hinted:
        receipt += flag_fields(delivery_flags(outcome))
    etag = "" if write.value is None else f'ETag: "{version}"\r\n'
    body = _encode(WriteReceipt(write.key.decode(), version, level, outcome.acks, view.topology.n))
    return Response(200, f"{etag}{JSON_HEADERS}KV-Receipt: {receipt}\r\n", body)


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
        sessions.record_read(context.session, read.key, found)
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


def _may_drop_key(context: RequestContext, write: WriteRequest) -> bool:
    """Return True for a delete whose idempotency key is optional. Just after a policy change, that key needs space."""
    return write.value is None and context.params.idempotency in ("auto", LOGGED)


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
    return _WriteHeaders(condition, preconditions, fence, content_type, ticket, context.author, COPY in headers)


def _precondition_failed(version: int) -> Problem:
    current = version_text(version)
    detail = f"Precondition failed: the key has version {current}, so the request's conditional headers are not met."
    return Problem("version-mismatch", detail, outcome="none", version=current)
