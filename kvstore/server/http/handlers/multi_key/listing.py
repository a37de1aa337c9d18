"""Handles GET /v1/kv and GET /v1/count, which list or count keys one page at a time.

A page ends at its limit, or when half of the request's timeout has passed. Its `next` field says where to continue.
With `snapshot`, all pages show the same moment.
"""

import asyncio
from contextlib import suppress
from functools import partial

from msgspec import msgpack
from msgspec.structs import replace

from kvstore.api.bodies.list_pages import LARGE_PAGE_FACTOR, LARGE_PAGES, PACKED_PAGE_TYPE, PackedPage
from kvstore.api.failures.error_mapping import expires_in_s
from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.api.paths import value_fields
from kvstore.cluster.coordination.reading.page_builder import range_of
from kvstore.cluster.model.listing_snapshot import ListingSnapshot
from kvstore.cluster.model.requests import ListOk, ListOutcome, ListRequest, ReplicasUnavailable, TimedOut
from kvstore.cluster.protocol.limits import SCAN_VALUE_BYTES_MAX
from kvstore.cluster.snapshots.errors import ListingTooLarge, SnapshotGone, TooFewReplicas
from kvstore.cluster.snapshots.marks import INDEX_BYTES_MAX, SAVED_BYTES_MAX
from kvstore.server.http.access.cors import cors_headers
from kvstore.server.http.admission.bulk_pacing import BUSY_PAGE_KEYS
from kvstore.server.http.handlers.multi_key.session_listing import page_in_session
from kvstore.server.http.parsing.listed_ranges import listed_ranges
from kvstore.server.http.parsing.media_types import asks_for, has_accept_parameter
from kvstore.server.http.parsing.parameters import LIST_LIMIT
from kvstore.server.http.pipeline import sessions
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.failures import key_problem
from kvstore.server.http.responses.problems import Problem
from kvstore.server.http.responses.receipts import batch_receipt, format_receipt
from kvstore.server.http.responses.response import NOSNIFF, Response, json_response
from kvstore.storage.ballot import version_text
from kvstore.storage.live_row import LiveRow
from kvstore.storage.ranges import END_OF_KEYS, KeyRange, size_of
from kvstore.storage.record import Record

ListItem = dict[str, str | int | float]
JOINED_VALUE_BYTES_MAX = 512 << 10
"""A page with this many bytes of values does not continue in the next range that the caller may read."""
_PACKED_HEADERS = f"Content-Type: {PACKED_PAGE_TYPE}\r\n{NOSNIFF}Cache-Control: no-store\r\n"


async def list_keys(context: RequestContext) -> Response:
    """Respond with one page of the keys in the requested range."""
    params = context.params
    is_packed = asks_for(context.request.headers, PACKED_PAGE_TYPE)
    page = await _paced_page(context, _packed_page_limit(context) if is_packed else params.limit)
    params = context.params  # A session may have raised the level or the number of replicas.
    receipt = format_receipt(context.service.view, params.level, params.reads_needed, page.acks, page.replicas)
    headers = f"KV-Receipt: {receipt}\r\n{cors_headers(context.request)}"
    now_ms = context.service.view.cluster_time_ms()
    cursor = None if page.next_after is None else page.next_after.decode()
    if is_packed:
        packed = PackedPage(page.entries, cursor, now_ms, page.snapshot_id)
        return Response(200, _PACKED_HEADERS + headers, msgpack.encode(packed))
    items = {"keys": [_list_item(row, now_ms) for row in page.entries]}
    return json_response({**items, **_continuation(page)}, headers=headers)


async def count_keys(context: RequestContext) -> Response:
    """Respond with the number of keys that start with the requested prefix."""
    params = context.params
    page = _release(context) if params.release else await _paced_page(context, params.limit)
    if not params.limit:  # A long count does not show that the node is overloaded.
        context.exclude_from_latency()
    receipt = batch_receipt(context.service.view, context.params.level, context.params.reads_needed)
    return json_response({"count": page.count, **_continuation(page)}, headers=f"KV-Receipt: {receipt}\r\n")


def _continuation(page: ListOk) -> dict[str, str]:
    """Return the JSON fields with which the client requests the next page."""
    if page.next_after is None:
        return {}
    return {"next": page.next_after.decode()} | ({"snapshot": page.snapshot_id} if page.snapshot_id else {})


def _release(context: RequestContext) -> ListOk:
    """Free the snapshot of a listing that the client abandons, and return an empty page."""
    with suppress(TooFewReplicas):
        if snapshot := ListingSnapshot.from_id(context.params.snapshot):
            context.service.cluster.for_snapshots().snapshot_listings.drop(snapshot)
    return ListOk([], None, 0, ())


def _packed_page_limit(context: RequestContext) -> int:
    """Return the most keys for a page in MessagePack: fewer on a busy node, and more if the client allows that."""
    limit = context.params.limit
    if context.service.overload.bulk.is_busy:
        return min(limit, BUSY_PAGE_KEYS)
    allows_large_page = has_accept_parameter(context.request.headers, PACKED_PAGE_TYPE, LARGE_PAGES)
    return limit * LARGE_PAGE_FACTOR if allows_large_page else limit


async def _paced_page(context: RequestContext, limit: int) -> ListOk:
    """Read the requested page as a step of bulk work, unless it has no more keys than a page of the default size."""
    params = context.params
    keys = 0 if 0 < limit <= LIST_LIMIT else limit or LIST_LIMIT_MAX
    async with context.service.overload.bulk.step(keys, params.timeout_s) as left_s:
        context.params = replace(params, timeout_s=left_s) if left_s < params.timeout_s else params
        return await readable_page(context, params.after.encode(), limit)


async def readable_page(
    context: RequestContext, after: bytes, limit: int, verb: str = "read", copies: int = 0
) -> ListOk:
    """Return a page of the keys in the request's range that the caller may read. With `limit` 0, only count them.

    Only permitted ranges are read, so neither a common prefix nor the cursor reveals a key that the caller may not see.
    Raises Problem if the page cannot be read. `verb` completes the sentence "Nothing was ..." in its message.
    With `copies`, that many replicas get the record of every key that the page covers, including the tombstones.
    """
    service = context.service
    params = context.params
    timeout_s = params.timeout_s
    if params.values:
        page_bytes = min(limit * service.value_bytes_max, SCAN_VALUE_BYTES_MAX + service.value_bytes_max)
        timeout_s = await service.budget.reserve(context, page_bytes)
    prefix = params.prefix.encode()
    request = ListRequest(prefix, after or None, limit, params.values, params.level, params.reads_needed, timeout_s)
    request = replace(request, reverse=params.reverse, delimiter=params.delimiter.encode())
    if copies:
        request = replace(request, needed=max(request.needed, copies), replicates=True)
    ranges = readable_ranges(context, after)
    read_page = partial(_page, context, ranges)
    if sessions.attach(context) is None:
        outcome = await read_page(request)
    else:
        outcome = await page_in_session(context, request, ranges, read_page)
    if not isinstance(outcome, ListOk):
        raise key_problem(service.view, request, outcome, verb)
    return outcome


async def _page(context: RequestContext, ranges: list[KeyRange], request: ListRequest) -> ListOutcome:
    if context.params.snapshot:
        return await _snapshot_page(context, request, ranges)
    return await _joined_page(context, request, ranges, None, request.timeout_s)


async def _snapshot_page(context: RequestContext, request: ListRequest, ranges: list[KeyRange]) -> ListOutcome:
    """Return the first or a later page of a listing of one moment. Raises Problem if the snapshot is unusable."""
    read_page = partial(_joined_page, context, request, ranges)
    try:
        listings = context.service.cluster.for_snapshots().snapshot_listings
        if snapshot := ListingSnapshot.from_id(context.params.snapshot):
            return await listings.next_page(snapshot, request.timeout_s, read_page)
        context.exclude_from_latency()  # Waiting for a hold does not show that the node is overloaded.
        listed = [range_of(request).within(keys.start, keys.end) for keys in ranges]
        return await listings.first_page(request, listed, read_page)
    except TooFewReplicas as error:
        return ReplicasUnavailable(request.needed, 0, (), str(error))
    except SnapshotGone as error:
        detail = f"Snapshot gone: {error}. Discard the pages that you have, and start again with snapshot=true."
        raise Problem("snapshot-gone", detail) from None
    except ListingTooLarge:
        detail = (
            f"Too large: more than {INDEX_BYTES_MAX >> 20} MiB of keys or {SAVED_BYTES_MAX >> 20} MiB of values "
            "changed while the range was listed. List a smaller range, or leave out `snapshot`."
        )
        raise Problem("too-large", detail, limit=SAVED_BYTES_MAX) from None


async def _joined_page(
    context: RequestContext,
    request: ListRequest,
    ranges: list[KeyRange],
    snapshot: ListingSnapshot | None,
    timeout_s: float,
) -> ListOutcome:
    """Fill one page from the given parts of the request's range."""
    request = replace(request, snapshot=snapshot, timeout_s=timeout_s)
    limit = request.limit
    page = ListOk([], None, 0, ())
    now_s = asyncio.get_running_loop().time
    deadline_s = now_s() + timeout_s
    for keys in ranges:
        if rows := page.entries:
            if len(rows) == limit or (request.values and sum(map(size_of, rows)) >= JOINED_VALUE_BYTES_MAX):
                return replace(page, next_after=rows[-1].key)
            # Two permitted ranges can lie in the same subtree, which is listed only once.
            request = replace(request, after=rows[-1].key, limit=limit - len(rows))
        outcome = await context.service.cluster.list(replace(request, start=keys.start, end=keys.end))
        if isinstance(outcome, TimedOut) and rows:
            return replace(page, next_after=rows[-1].key)
        if not isinstance(outcome, ListOk):
            return outcome
        page = replace(outcome, entries=rows + outcome.entries, count=page.count + outcome.count)
        if page.next_after is not None:
            break
        request = replace(request, timeout_s=max(deadline_s - now_s(), timeout_s / 4))
    return page


def readable_ranges(context: RequestContext, after: bytes) -> list[KeyRange]:
    """Return the parts of the requested range after `after` that the caller may read, in the order of the listing.

    If nothing is left, return one empty range, so that the response still has a receipt from a quorum.
    """
    return listed_ranges(context.params, context.caller.permissions, after) or [KeyRange(END_OF_KEYS, END_OF_KEYS)]


def expires_in_field(record: Record | LiveRow, now_ms: int) -> dict[str, float]:
    """Return the JSON field `expires_in` in seconds, or an empty dictionary if the value has no TTL."""
    left_s = expires_in_s(record, now_ms)
    return {} if left_s is None else {"expires_in": left_s}


def _list_item(row: LiveRow, now_ms: int) -> ListItem:
    if not row.version:
        return {"key": row.key.decode(), "is_prefix": True}
    item: ListItem = {
        "key": row.key.decode(),
        "version": version_text(row.version),
        "size": row.size,
        "content_type": row.content_type,
    }
    item |= expires_in_field(row, now_ms)
    if row.value is not None:
        item |= value_fields(row.value)
    return item
