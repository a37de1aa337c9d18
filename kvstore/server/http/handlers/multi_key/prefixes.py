"""Handles DELETE /v1/kv, which deletes all keys that start with a prefix.

The request is not atomic. It goes through the keys page by page until it reaches the end, reaches its `limit`, or has
used half of its timeout. The field `next` in the response then says where to continue. So no request runs for long, and
a client can show its progress. For a token with a rate limit, a request deletes one page of at most a second's keys.

The request's `w` also applies to the keys that it finds deleted, because a replica may have missed their tombstones.
"""

import asyncio
from collections.abc import AsyncGenerator, Iterator, Mapping
from contextlib import aclosing, contextmanager
from typing import Any

import msgspec
from msgspec.structs import replace

from kvstore.api.failures.policy_errors import history_needs_strong_error
from kvstore.api.limits import LIST_LIMIT_MAX, PREFIX_DELETE_TIMEOUTS
from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.model.consistency import Level, quorum_size
from kvstore.cluster.runtime.workers import in_batches
from kvstore.errors import Outcome
from kvstore.server.http.admission.bulk_pacing import BUSY_STEP_KEYS
from kvstore.server.http.handlers.multi_key.batch_run import Result, prepare_deletes
from kvstore.server.http.handlers.multi_key.listing import readable_page
from kvstore.server.http.idempotency.keys import has_key
from kvstore.server.http.idempotency.replication import FirstAttempt, not_replicated, time_left_s
from kvstore.server.http.pipeline import sessions
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.problems import Problem, overloaded
from kvstore.server.http.responses.receipts import batch_receipt
from kvstore.server.http.responses.response import REPLAYED, Response, json_response

TIMEOUT_FRACTION = 0.5
"""A prefix delete starts no further page of keys after this fraction of its timeout, so that the last
page can finish in time.
"""
DELETED_BYTES_MAX = 64 << 20
"""The limit on the total size of the values that a prefix delete removes per page. Replicas load each value to delete
it, which takes time.
"""
PAGE_KEYS_MAX = 8_192
PAGE_S = 0.3
PAGE_TIMEOUT_FRACTION = 0.1
"""Larger pages cost less per key, but delay other requests for longer. The pages of a request therefore grow from
LIST_LIMIT_MAX keys until one takes PAGE_S, or this fraction of the timeout, or has PAGE_KEYS_MAX keys.
"""
HISTORY_PAGE_KEYS = 128
"""The size of a page if keys have history, which makes each delete many times as expensive."""
_Page = tuple[dict[bytes, int], bytes | None]
"""The keys of one page with the sizes of their values, and the key after which the next page starts."""


async def delete(context: RequestContext) -> Response:
    """Delete the keys that start with the requested prefix."""
    if not context.params.prefix and not context.params.all:
        raise invalid_parameter(
            "prefix", "the prefix is empty, so nothing was deleted; to delete every key, add all=true"
        )
    prefix = context.params.prefix.encode()
    with_history = context.service.view.policies.table.history_limits_under(prefix)
    if context.params.level is not Level.STRONG and with_history:
        raise history_needs_strong_error(min(with_history))
    await context.read_body(0)
    scan = _PrefixScan(context)
    deleted = 0
    try:
        async with aclosing(scan.pages()) as pages:
            async for sizes in pages:
                async with context.service.overload.bulk.step(len(sizes), context.params.timeout_s):
                    failures = await _delete_page(context, sizes)
                deleted += len(sizes) - len(failures)
                context.audit_entries = [{"deleted": deleted}]
                if failures:
                    worst = max(failures, key=lambda result: result["outcome"] == "unknown")
                    outcome: Outcome = "unknown" if worst["outcome"] == "unknown" else "not-applied"
                    raise Problem(str(worst["code"]), str(worst["detail"]), outcome=outcome, **_policy_field(worst))
    except Problem as problem:
        if not deleted:
            raise
        if causes := context.policy_causes():
            causes.explain_outage(problem)
        policy = _policy_field(problem.fields)
        cause = f"It could not meet the policy of the prefix {policy['policy']!r}. " if policy else ""
        bound = "at least " if problem.explicit_outcome == "unknown" else ""
        detail = (
            f"Prefix delete interrupted ({problem.code}): {bound}{deleted:,} keys were deleted, and others may remain. "
            f"{problem.detail if problem.code == 'disk-full' else f'{cause}Send the same request again.'}"
        )
        raise Problem("outcome-unknown", detail, outcome="unknown", deleted=deleted, **policy) from None
    continuation = {} if scan.after is None else {"next": scan.after.decode()}
    receipt = batch_receipt(context.service.view, context.params.level, context.params.writes_needed)
    return json_response({"deleted": deleted, **continuation}, headers=f"KV-Receipt: {receipt}\r\n")


def _policy_field(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the field `policy` of an error, or nothing if no policy has caused it."""
    return {"policy": fields["policy"]} if "policy" in fields else {}


async def _delete_page(context: RequestContext, sizes: dict[bytes, int]) -> list[Result]:
    """Delete the keys of one page, and return the failures. Raises Problem."""
    if not sizes:
        return []
    with _within_deadline(context):
        run = await prepare_deletes(context, sizes)
    return await run.delete_all(sizes)


@contextmanager
def _within_deadline(context: RequestContext) -> Iterator[None]:
    """Shorten the timeout of one step, so that the request ends by its deadline. Raises Problem if that has passed."""
    params = context.params
    # Without an idempotency key, a client cannot ask for a response that came too late.
    deadline_s = context.started_s + params.timeout_s * (PREFIX_DELETE_TIMEOUTS if has_key(context) else 1)
    if (left_s := deadline_s - asyncio.get_running_loop().time()) <= 0:
        raise overloaded("Overloaded: the request has used up its timeout. Nothing was deleted. Retry later.")
    context.params = replace(params, timeout_s=min(params.timeout_s, left_s))
    try:
        yield
    finally:
        context.params = params


async def replicate_replayed(context: RequestContext, first: FirstAttempt) -> Response:
    """Bring the range that the first attempt has deleted to the retry's higher `w`, and delete nothing more."""
    sessions.reject(context)
    context.exclude_from_latency()
    params = context.params
    last = msgspec.json.decode(first.response.body).get("next")
    end = "" if last is None else f"{last}\0"
    after: bytes | None = params.after.encode()
    while after is not None:
        context.params = params
        if (left_s := time_left_s(context)) <= 0:
            raise not_replicated(context)
        context.params = replace(params, end=end, timeout_s=left_s)
        try:
            page = await readable_page(context, after, LIST_LIMIT_MAX, copies=params.writes_needed)
        except Problem:
            raise not_replicated(context) from None
        # The only tombstone of a weak delete can be on a replica that was not asked.
        if first.level is not Level.STRONG and any(row.version < first.ended_version for row in page.entries):
            detail = (
                "Outcome unknown: an earlier weak prefix delete with this Idempotency-Key was applied, but some "
                "replicas still have keys from before it ended. Delete the prefix again with a new Idempotency-Key."
            )
            raise Problem("outcome-unknown", detail, outcome="unknown")
        after = page.next_after
    receipt = batch_receipt(context.service.view, first.level, params.writes_needed)
    return json_response(msgspec.Raw(first.response.body), headers=f"KV-Receipt: {receipt}\r\n{REPLAYED}")


class _PrefixScan:
    """Goes through the keys under a request's prefix, and remembers where the next request must continue."""

    def __init__(self, context: RequestContext) -> None:
        self._context = context
        self.after: bytes | None = context.params.after.encode()
        self._page_keys = LIST_LIMIT_MAX

    async def pages(self) -> AsyncGenerator[dict[bytes, int]]:
        """Yield the keys page by page, each with the size of its value."""
        context = self._context
        params = context.params
        now_s = asyncio.get_running_loop().time
        counted = 0  # The first page uses the request's own count.
        while self.after is not None:
            context.reauthenticate()
            sizes, self.after = await self._read(self.after)
            context.count_operations(len(sizes) + counted)
            counted = 1
            began_s = now_s()
            yield sizes
            if params.limit or context.caller.rate_per_s or not self._has_time():
                return
            self._resize_pages(len(sizes), now_s() - began_s)
            if self.after is not None:
                context.exclude_from_latency()  # a scan of several pages is slow without the node being overloaded

    def _resize_pages(self, keys: int, took_s: float) -> None:
        """Choose the size of later pages, given that the caller needed `took_s` for a page of this many keys."""
        target_s = min(PAGE_S, PAGE_TIMEOUT_FRACTION * self._context.params.timeout_s)
        fitting = int(keys * target_s / took_s) if took_s else keys
        self._page_keys = max(LIST_LIMIT_MAX, min(fitting, PAGE_KEYS_MAX))

    def _has_time(self) -> bool:
        context = self._context
        return asyncio.get_running_loop().time() <= context.started_s + TIMEOUT_FRACTION * context.params.timeout_s

    async def _read(self, after: bytes) -> _Page:
        context = self._context
        page_keys = BUSY_STEP_KEYS if context.service.overload.bulk.is_busy else self._page_keys
        if context.service.cluster.has_history_under(context.params.prefix.encode()):
            page_keys = min(page_keys, HISTORY_PAGE_KEYS)
        page_keys = min(page_keys, context.caller.rate_per_s or page_keys)
        needed = context.params.writes_needed
        # Any listing proves that as many replicas as its level's default have what it reports.
        copies = needed if needed > quorum_size(context.params.level, context.service.view.topology.n, None) else 0
        with _within_deadline(context):
            page = await readable_page(context, after, context.params.limit or page_keys, "deleted", copies)
        sizes = {row.key: row.size for row in page.entries}
        if not context.params.limit and sum(sizes.values()) > DELETED_BYTES_MAX:
            keys = next(in_batches(sizes, sizes.__getitem__, DELETED_BYTES_MAX))
            if len(keys) < len(sizes):
                return {key: sizes[key] for key in keys}, keys[-1]
        return sizes, page.next_after
