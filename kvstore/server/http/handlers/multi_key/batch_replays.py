"""Reads the recorded response of a batch for the pipeline, and brings that response up to date for a retry."""

from typing import Any

import msgspec

from kvstore.api.limits import BATCH_BODY_BYTES_MAX
from kvstore.cluster.commands.command import Command
from kvstore.cluster.commands.retries.recorded_responses import Replay
from kvstore.cluster.commands.retries.replays import RecordedResult
from kvstore.cluster.model.requests import DELIVERY_FLAGS
from kvstore.server.http.handlers.commands import refusals
from kvstore.server.http.handlers.commands.recorded import quorum_of
from kvstore.server.http.handlers.multi_key.batch_parsing import parse_batch, summarize
from kvstore.server.http.pipeline import sessions
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.problems import problem_document
from kvstore.server.http.responses.receipts import batch_receipt
from kvstore.server.http.responses.response import REPLAYED, Response, json_response
from kvstore.storage.ballot import NONE, parse_version

type _Fields = dict[str, msgspec.Raw]
"""The fields of a result stay raw, so that a replay returns them byte for byte."""
_STATUSES_WITH_STATE = (404, 409, 412)


async def complete(context: RequestContext, command: Command, first: Replay) -> Response | None:
    results: list[Any] = msgspec.json.decode(first.body, type=dict[str, list[_Fields]])["results"]
    recorded = {index: each for index, each in enumerate(map(_recorded, results)) if each is not None}
    level, needed = quorum_of(first)
    command.session = sessions.attach(context)
    replays = context.service.cluster.pipeline.retries.replays
    erased = {value[:2] for value in await replays.of_batch(command, level, needed, [*recorded.values()])}
    is_replicated = False
    for index, (key, version, kind) in recorded.items():
        if kind == "value" and (key, version) in erased:
            results[index] = problem_document(refusals.erased(key), "unknown", context.request_id)
        elif kind in ("write", "estimate") and needed < command.needed:
            is_replicated = True
            results[index] = {name: raw for name, raw in results[index].items() if name not in DELIVERY_FLAGS}
            results[index]["acks"] = max(command.needed, _field(results[index], "acks"))
    if not is_replicated:
        return Response(200, first.headers + REPLAYED, msgspec.json.encode({"results": results})) if erased else None
    operations = parse_batch(await context.read_body(BATCH_BODY_BYTES_MAX))
    has_reads = any(summarize(operation).op == "get" for operation in operations)  # They are not repeated.
    receipt = batch_receipt(context.service.view, level, None if has_reads else command.needed)
    return json_response({"results": results}, headers=f"KV-Receipt: {receipt}\r\n{REPLAYED}")


def _recorded(result: _Fields) -> RecordedResult | None:
    if (status := _field(result, "status")) != 200:
        return RecordedResult(_field(result, "key").encode(), NONE, "state") if status in _STATUSES_WITH_STATE else None
    key, version = _field(result, "key").encode(), parse_version(_field(result, "version"))
    return RecordedResult(
        key, version, "value" if "content_type" in result else "estimate" if "estimate" in result else "write"
    )


def _field(result: _Fields, name: str) -> Any:
    return msgspec.json.decode(result[name])
