"""Handles /v1/copy-marks and /v1/copy-sources, which hold the data of `kvstore copy` (kvstore/api/copy_state.py)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Annotated

from msgspec import Meta, Struct

from kvstore.api import copy_state
from kvstore.api.copy_state import RECORD_LENGTH_MAX, CopyId, Mark, MarkTable
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.server.http.parsing.json_bodies import decode_strictly
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.failures import register_errors
from kvstore.server.http.responses.response import Response, json_response

MARK_BYTES_MAX = 1_024
REPEAT = "It is safe to repeat the request."


class SourceRecordBody(Struct, forbid_unknown_fields=True):
    """The body of PUT /v1/copy-sources."""

    copy_id: CopyId
    record: Annotated[
        str, Meta(max_length=RECORD_LENGTH_MAX, description="The copy's record, or an empty string to remove it.")
    ]


async def show_marks(context: RequestContext) -> Response:
    return _lineage_response(context, await _read(context, copy_state.MARKS_KEY))


async def add_mark(context: RequestContext) -> Response:
    previous = await context.read_json(MARK_BYTES_MAX, lambda body: decode_strictly(body, Mark))
    stored = await _change(context, copy_state.MARKS_KEY, partial(copy_state.with_next_mark, previous))
    return _lineage_response(context, stored)


def _lineage_response(context: RequestContext, stored: bytes | None) -> Response:
    view = context.service.view
    incarnations = [member.incarnation for member in view.members if member.incarnation]
    marks = MarkTable.decode(stored)
    return json_response({"marks": marks, "cluster_id": view.topology.cluster_id, "incarnations": incarnations})


async def list_records(context: RequestContext) -> Response:
    stored = await _read(context, copy_state.records_key(context.params.prefix))
    return json_response({"records": copy_state.decode_records(stored)})


async def save_record(context: RequestContext) -> Response:
    body = await context.read_json(2 * RECORD_LENGTH_MAX, lambda body: decode_strictly(body, SourceRecordBody))
    key = copy_state.records_key(context.params.prefix)
    await _change(context, key, partial(copy_state.with_record, body.copy_id, body.record))
    return json_response({})


async def _read(context: RequestContext, key: bytes) -> bytes | None:
    with register_errors("read", REPEAT):
        return await context.service.cluster.register(REGISTER_PREFIX + key).read(context.params.timeout_s)


async def _change(context: RequestContext, key: bytes, change: Callable[[bytes | None], bytes | None]) -> bytes | None:
    with register_errors("changed", REPEAT):
        register = context.service.cluster.register(REGISTER_PREFIX + key)
        return (await register.change(lambda stored, _: change(stored), context.params.timeout_s)).value
