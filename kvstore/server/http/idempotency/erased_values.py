"""Keeps a replay from returning a value that was erased from its key's history after the first response.

Idempotency records are named by a hash, so an erasure cannot find them. A replay checks the history instead.
"""

from collections.abc import Sequence

import msgspec

from kvstore.api.idempotency.erased_results import result_erased
from kvstore.cluster.history.service import ReturnedValue
from kvstore.cluster.model.locks.register import RegisterError
from kvstore.cluster.model.operations import AddAction, OperationResult
from kvstore.server.http.idempotency.atomic_writes import Edits
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.problems import Problem, problem_document
from kvstore.server.http.responses.response import REPLAYED, Response
from kvstore.storage.ballot import parse_version


class _BatchResult(msgspec.Struct):
    key: str = ""
    version: str | None = None
    content_type: str | None = None
    """Only the result of a successful get has this field."""


async def check_transaction(context: RequestContext, edits: Edits, results: Sequence[OperationResult]) -> None:
    """Raise Problem if a get or a getset has returned an erased value. An increment returns only what it wrote."""
    returned = [
        ReturnedValue(key, record.version, result.version if edit.writes else None)
        for (key, edit), result in zip(edits, results, strict=True)
        if (record := result.returned_value) is not None and not isinstance(edit.action, AddAction)
    ]
    for value in await _erased(context, returned):
        raise _problem(value.key.decode())


async def filter_batch(context: RequestContext, response: Response) -> Response:
    """Replace the result of each get that has returned an erased value by an error."""
    if response.status != 200 or b'"content_type"' not in response.body:
        return response
    results = msgspec.json.decode(response.body, type=dict[str, list[msgspec.Raw]])["results"]
    returned = {
        index: ReturnedValue(result.key.encode(), parse_version(result.version))
        for index, result in enumerate(msgspec.json.decode(raw, type=_BatchResult) for raw in results)
        if result.content_type is not None and result.version is not None
    }
    erased = await _erased(context, [*returned.values()])
    for index, value in returned.items():
        if value in erased:
            document = problem_document(_problem(value.key.decode()), "unknown", context.request_id)
            results[index] = msgspec.Raw(msgspec.json.encode(document))
    return Response(200, response.headers, msgspec.json.encode({"results": results})) if erased else response


async def _erased(context: RequestContext, returned: Sequence[ReturnedValue]) -> set[ReturnedValue]:
    if not returned:
        return set()
    try:
        return await context.service.cluster.history.erased_among(returned, context.params.timeout_s)
    except RegisterError:
        detail = (
            "Result unavailable: too few replicas replied to check whether the stored result has an erased value. "
            "Retry with the same Idempotency-Key."
        )
        raise Problem("outcome-unknown", detail, outcome="unknown") from None


def _problem(key: str) -> Problem:
    error = result_erased(key)
    return Problem(error.code, error.detail, outcome="unknown", headers=REPLAYED, **error.fields)
