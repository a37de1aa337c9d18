"""Handles /v1/copy-marks and /v1/copy-sources, which hold the data of `kvstore copy` (kvstore/api/copy_state.py)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated

from msgspec import Meta, Struct

from kvstore.api import copy_state
from kvstore.api.copy_state import RECORD_LENGTH_MAX, CopyId, Mark, MarkTable
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.locks.register import Register, RegisterError
from kvstore.server.http.parsing.json_bodies import decode_strictly
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.failures import register_problem
from kvstore.server.http.responses.response import Response, json_response

MARK_BYTES_MAX = 1_024


class SourceRecordBody(Struct, forbid_unknown_fields=True):
    """The body of PUT /v1/copy-sources."""

    copy_id: CopyId
    record: Annotated[
        str, Meta(max_length=RECORD_LENGTH_MAX, description="The copy's record, or an empty string to remove it.")
    ]


async def show_marks(context: RequestContext) -> Response:
    with _register(context, copy_state.MARKS_KEY, "read") as register:
        return _lineage_response(context, await register.read(context.params.timeout_s))


async def add_mark(context: RequestContext) -> Response:
    previous = await context.read_json(MARK_BYTES_MAX, lambda body: decode_strictly(body, Mark))
    with _register(context, copy_state.MARKS_KEY, "changed") as register:
        result = await register.change(
            lambda stored, _: copy_state.with_next_mark(previous, stored), context.params.timeout_s
        )
    return _lineage_response(context, result.value)


def _lineage_response(context: RequestContext, stored: bytes | None) -> Response:
    view = context.service.view
    incarnations = [member.incarnation for member in view.members if member.incarnation]
    marks = MarkTable.decode(stored)
    return json_response({"marks": marks, "cluster_id": view.topology.cluster_id, "incarnations": incarnations})


async def list_records(context: RequestContext) -> Response:
    with _register(context, copy_state.records_key(context.params.prefix), "read") as register:
        return json_response({"records": copy_state.decode_records(await register.read(context.params.timeout_s))})


async def save_record(context: RequestContext) -> Response:
    body = await context.read_json(2 * RECORD_LENGTH_MAX, lambda body: decode_strictly(body, SourceRecordBody))
    with _register(context, copy_state.records_key(context.params.prefix), "changed") as register:
        await register.change(
            lambda stored, _: copy_state.with_record(body.copy_id, body.record, stored), context.params.timeout_s
        )
    return json_response({})


@contextmanager
def _register(context: RequestContext, key: bytes, verb: str) -> Iterator[Register]:
    """Yield an internal key, and convert its errors to HTTP errors. `verb` is "read" or "changed"."""
    try:
        yield context.service.cluster.register(REGISTER_PREFIX + key)
    except RegisterError as error:
        raise register_problem(error, verb, "It is safe to repeat the request.") from None
