"""All keys below a prefix: GET /v1/count and DELETE /v1/kv. Neither happens at one moment.

Each goes page by page until it is through, has come to its `limit`, or has used half of its time. Then `next` says
where to go on: so no request runs long, and a client can show how far it is.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.api.operation_json import BatchOperation
from kvstore.api.validation import bad
from kvstore.cluster.runtime.byte_pool import in_chunks
from kvstore.errors import Outcome
from kvstore.server.http.handlers.batch import reserved_run
from kvstore.server.http.handlers.kv import readable_page
from kvstore.server.http.parsing.conditions import reject_conditions
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.response import Problem, Response, batch_receipt, json_response

TIME_SHARE = 0.5
DELETED_BYTES_MAX = 64 << 20
"""The bytes of values that a delete takes from one page. Replicas load each of them, which takes time."""


async def count(visit: RequestContext) -> Response:
    """GET and HEAD."""
    walk = _Walk(visit)
    return walk.answer(count=sum([len(keys) async for keys in walk.pages()]))


async def delete(visit: RequestContext) -> Response:
    """DELETE."""
    if not visit.params.prefix and not visit.params.all:
        raise bad("prefix", "it is empty, and nothing was deleted; add all=true if every key is meant")
    reject_conditions(visit.request.headers)
    await visit.read_body(0)
    walk = _Walk(visit)
    deleted = 0
    try:
        async for keys in walk.pages(None if visit.params.limit else DELETED_BYTES_MAX):
            operations = [BatchOperation("delete", key) for key in keys]
            results = await (await reserved_run(visit, operations, 0)).results(operations)
            failures = [result for result in results if result["status"] != 200]
            deleted += len(results) - len(failures)
            visit.audit_entries = [{"deleted": deleted}]
            if failures:
                worst = max(failures, key=lambda result: result["outcome"] == "unknown")
                outcome: Outcome = "unknown" if worst["outcome"] == "unknown" else "not-applied"
                raise Problem(str(worst["code"]), str(worst["detail"]), outcome=outcome)
    except Problem as problem:
        if not deleted:
            raise
        detail = f"{deleted:,} keys are deleted, and others may be left ({problem.code}). Send the same again."
        raise Problem("outcome-unknown", detail, outcome="unknown", deleted=deleted) from None
    return walk.answer(deleted=deleted)


class _Walk:
    def __init__(self, visit: RequestContext) -> None:
        self._visit = visit
        self._after: bytes | None = visit.params.after.encode()

    async def pages(self, bytes_max: int | None = None) -> AsyncIterator[list[str]]:
        visit = self._visit
        choice = self._visit.params
        now_s = asyncio.get_running_loop().time
        while self._after is not None:
            visit.reauthenticate()
            (entries, self._after), _ = await readable_page(visit, self._after, choice.limit or LIST_LIMIT_MAX)
            keys = [key for key, _ in entries]
            if keys and bytes_max is not None:
                keys = next(in_chunks(keys, {key: entry.size for key, entry in entries}, bytes_max))
                self._after = self._after if len(keys) == len(entries) else keys[-1]
            yield [key.decode() for key in keys]
            if choice.limit or now_s() > visit.started_s + TIME_SHARE * choice.timeout_s:
                break
            visit.has_waited = True  # what it takes is no sign of overload

    def answer(self, **counted: int) -> Response:
        following = {} if self._after is None else {"next": self._after.decode()}
        told = batch_receipt(self._visit.service.view, self._visit.params.level)
        return json_response(counted | following, headers=f"KV-Receipt: {told}\r\n")
