"""Handles GET /v1/kv, which lists keys in byte order, one page at a time."""

from __future__ import annotations

from kvstore.api.error_mapping import expires_in_s
from kvstore.api.paths import value_fields
from kvstore.cluster.model.requests import (
    ListOk,
    ListRequest,
)
from kvstore.cluster.protocol.limits import SCAN_VALUE_BYTES_MAX
from kvstore.server.auth.permissions import Permission
from kvstore.server.http.access.guard import cors_headers
from kvstore.server.http.access.paging import Page, fetch_permitted_page
from kvstore.server.http.pipeline import sessions
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.failures import key_problem
from kvstore.server.http.responses.receipts import format_receipt
from kvstore.server.http.responses.response import Response, json_response
from kvstore.storage.ballot import version_text
from kvstore.storage.engine import ScanEntry
from kvstore.storage.record import Record

ListItem = dict[str, str | int | float]


async def list_keys(context: RequestContext) -> Response:
    """Respond with one page of the keys that start with the requested prefix."""
    params = context.params
    (entries, next_after), receipt = await readable_page(context, params.after.encode(), params.limit)
    now_ms = context.service.wall_ms()
    page: dict[str, list[ListItem] | str] = {"keys": [_list_item(entry, params.values, now_ms) for _, entry in entries]}
    if next_after is not None:
        page["next"] = next_after.decode()
    return json_response(page, headers=f"KV-Receipt: {receipt}\r\n{cors_headers(context.request)}")


async def readable_page(context: RequestContext, after: bytes, limit: int) -> tuple[Page[ScanEntry], str]:
    """Return a page of the keys under the request's prefix that the caller may read, and its KV-Receipt header.

    Raises Problem if the page cannot be read.
    """
    sessions.reject(context)
    service = context.service
    params = context.params
    level = params.level
    needed = params.reads_needed
    receipt = ""
    timeout_s = params.timeout_s
    if params.values:
        page_bytes = min(limit * service.value_bytes_max, SCAN_VALUE_BYTES_MAX + service.value_bytes_max)
        timeout_s = await service.budget.reserve(context, page_bytes)

    async def fetch(prefix: bytes, limit: int) -> Page[ScanEntry]:
        nonlocal receipt
        list_request = ListRequest(prefix, after or None, limit, params.values, level, needed, timeout_s)
        outcome = await service.backend.list(list_request)
        if not isinstance(outcome, ListOk):
            raise key_problem(service.view, list_request, outcome)
        receipt = format_receipt(service.view, level, needed, outcome.acks, outcome.replicas)
        return [(entry.key, entry) for entry in outcome.entries], outcome.next_after

    readable = context.caller.permissions.permitted_ranges(Permission.READ, params.prefix.encode())
    return await fetch_permitted_page(readable, after, limit, fetch), receipt


def expires_in_field(record: Record, now_ms: int) -> dict[str, float]:
    """Return the JSON field `expires_in` in seconds, or an empty dictionary if the value has no TTL."""
    left_s = expires_in_s(record, now_ms)
    return {} if left_s is None else {"expires_in": left_s}


def _list_item(entry: ScanEntry, values: bool, now_ms: int) -> ListItem:
    record = entry.record
    item: ListItem = {
        "key": entry.key.decode(),
        "version": version_text(record.version),
        "size": entry.size,
        "content_type": record.content_type,
        **expires_in_field(record, now_ms),
    }
    if values and record.value is not None:
        item |= value_fields(record.value)
    return item
