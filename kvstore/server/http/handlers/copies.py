"""Handles the routes for the marks, source records and promotion of `kvstore copy` (api/bodies/copy_state.py)."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Annotated
from urllib.parse import parse_qs

from msgspec import Meta, Struct

from kvstore.api.bodies import copy_state
from kvstore.api.bodies.copy_state import RECORD_LENGTH_MAX, CopyId, Mark, MarkTable, Promotion, TokenMark
from kvstore.api.paths import COPY, EXEMPT_POLICIES
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.locks.register import RegisterError
from kvstore.errors import ConditionFailed
from kvstore.server.auth.permissions import NameRange, Permission, PermissionGrant
from kvstore.server.http.parsing.json_bodies import decode_strictly
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.failures import register_errors
from kvstore.server.http.responses.problems import Problem
from kvstore.server.http.responses.response import Response, json_response

MARK_BYTES_MAX = 1_024
REPEAT = "It is safe to repeat the request."


class MarkBody(Mark, frozen=True, forbid_unknown_fields=True):
    """The body of POST /v1/copy-marks."""

    token_mark: Annotated[
        TokenMark | None, Meta(description="The copy's last mark in the table of its access token.")
    ] = None


class SourceRecordBody(Struct, forbid_unknown_fields=True):
    """The body of PUT /v1/copy-sources."""

    copy_id: CopyId
    record: Annotated[
        str, Meta(max_length=RECORD_LENGTH_MAX, description="The copy's record, or an empty string to remove it.")
    ]


async def show_marks(context: RequestContext) -> Response:
    keys = [copy_state.PROMOTION_KEY, copy_state.MARKS_KEY]
    if token := context.caller.name:
        keys.append(copy_state.token_marks_key(token))
    return _lineage_response(context, *await asyncio.gather(*(_read(context, key) for key in keys)))


async def add_mark(context: RequestContext) -> Response:
    body = await context.read_json(MARK_BYTES_MAX, lambda body: decode_strictly(body, MarkBody))
    previous: dict[bytes, Mark] = {copy_state.MARKS_KEY: body}
    if token := context.caller.name:
        own = body.token_mark
        previous[copy_state.token_marks_key(token)] = own.mark if own and own.token == token else Mark(body.copy_id)
    changes = [_change(context, key, partial(copy_state.with_next_mark, mark)) for key, mark in previous.items()]
    return _lineage_response(context, *await asyncio.gather(_read(context, copy_state.PROMOTION_KEY), *changes))


async def touch_token_marks(context: RequestContext, token: str) -> None:
    """Restart the time for which the marks of a revoked token are kept. An idle copy may have left none for months."""
    with suppress(RegisterError):
        register = context.service.cluster.register(REGISTER_PREFIX + copy_state.token_marks_key(token))
        if await register.read(context.params.timeout_s):
            await register.change(lambda stored, _: stored, context.params.timeout_s)


def _lineage_response(
    context: RequestContext, promotion: bytes | None, marks: bytes | None, token_marks: bytes | None = None
) -> Response:
    view = context.service.view
    fields: dict[str, object] = {
        "marks": MarkTable.decode(marks),
        "cluster_id": view.topology.cluster_id,
        "incarnations": [member.incarnation for member in view.members if member.incarnation],
        "promotion": Promotion.decode(promotion),
    }
    if token := context.caller.name:
        fields |= {"token": token, "token_marks": MarkTable.decode(token_marks)}
    return json_response(fields)


async def set_promotion(context: RequestContext) -> Response:
    await context.read_body(0)
    change = partial(copy_state.with_promotion, context.request.method == "PUT")
    return json_response({"promotion": Promotion.decode(await _change(context, copy_state.PROMOTION_KEY, change))})


async def reject_copy_if_promoted(context: RequestContext) -> None:
    """Raise `promoted` for the write of a copy to a promoted cluster.

    Call this after the body has arrived, because a copy can be paused for any time while it sends a request.
    """
    if COPY in context.request.headers:
        await require_not_promoted(context)


async def require_not_promoted(context: RequestContext) -> None:
    Promotion.decode(await _read(context, copy_state.PROMOTION_KEY)).check()


def exempt_policies(context: RequestContext) -> tuple[bytes, ...]:
    """Return the prefixes in KV-Exempt-Policies. Raise Problem unless the caller could also remove their policies."""
    if (header := context.request.headers.get(EXEMPT_POLICIES)) is None:
        return ()
    names = parse_qs(header, keep_blank_values=True).get("prefix", ())
    prefixes = tuple(name.encode(errors="replace") for name in names)
    if (access := context.service.access) is not None:
        for prefix in prefixes:
            if context.caller.permissions.permitted_ranges(Permission.ADMIN, prefix) != [NameRange(prefix)]:
                raise access.permission_denied(context.caller, PermissionGrant(Permission.ADMIN, prefix.decode()))
    return prefixes


async def list_records(context: RequestContext) -> Response:
    stored = await _read(context, copy_state.records_key(context.params.prefix))
    return json_response({"records": copy_state.decode_records(stored)})


async def save_record(context: RequestContext) -> Response:
    body = await context.read_json(2 * RECORD_LENGTH_MAX, lambda body: decode_strictly(body, SourceRecordBody))
    if COPY not in context.request.headers:
        await _refuse_record_if_promoted(context)
    key = copy_state.records_key(context.params.prefix)
    await _change(context, key, partial(copy_state.with_record, body.copy_id, body.record))
    return json_response({})


async def _refuse_record_if_promoted(context: RequestContext) -> None:
    """Stop a copy that does not mark its writes with KV-Copy. It saves its record before it writes."""
    try:
        await require_not_promoted(context)
    except ConditionFailed as error:
        raise Problem("change-refused", error.detail) from None


async def _read(context: RequestContext, key: bytes) -> bytes | None:
    with register_errors("read", REPEAT):
        return await context.service.cluster.register(REGISTER_PREFIX + key).read(context.params.timeout_s)


async def _change(context: RequestContext, key: bytes, change: Callable[[bytes | None], bytes | None]) -> bytes | None:
    with register_errors("changed", REPEAT):
        register = context.service.cluster.register(REGISTER_PREFIX + key)
        return (await register.change(lambda stored, _: change(stored), context.params.timeout_s)).value
