"""Requests one page of a listing from a cluster, and decodes it."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from msgspec import msgpack

from kvstore.api.durations import seconds_until
from kvstore.api.list_pages import LARGE_PAGES, PACKED_PAGE_TYPE, PackedPage
from kvstore.api.paths import LISTING
from kvstore.backends.cluster.encoding import responses
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.backends.cluster.older_nodes import send_with_new_listing_options
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.backends.store import ListOptions, ReceivedPage
from kvstore.values import Entry, ListPage, common_prefix_entry

_ACCEPT = {"Accept": f"{PACKED_PAGE_TYPE}, application/json"}
"""Asks for the compact form of a page. Older nodes respond in JSON, and reject a header that excludes JSON."""
_ACCEPT_LARGE = {"Accept": f"{PACKED_PAGE_TYPE};{LARGE_PAGES}, application/json"}
_decode_packed = msgpack.Decoder(PackedPage).decode


async def fetch_page(
    nodes: Nodes, query: Mapping[str, str], listing: ListOptions, timeout_s: float, *, is_large: bool
) -> ReceivedPage:
    """Return the page that `query` and `listing` select. Raise Unsupported if no node knows the listing's options."""
    reverse = "true" if listing.reverse else ""
    texts = {"start": listing.start, "end": listing.end, "reverse": reverse, "delimiter": listing.delimiter}
    parameters = {name: text for name, text in texts.items() if text}
    request = Request("GET", LISTING, {**query, **parameters}, _ACCEPT_LARGE if is_large else _ACCEPT)
    response = await send_with_new_listing_options(nodes, request, timeout_s, parameters)
    return responses.decode_response(response, _received_page_of, is_read=True)


def _received_page_of(response: NodeResponse) -> ReceivedPage:
    if not response.headers.get("Content-Type", "").startswith(PACKED_PAGE_TYPE):
        return ReceivedPage.of(responses.page_of(response))
    page = _decode_packed(response.body)
    largest = max([len(row.value) for row in page.rows if row.value], default=0)
    decode = partial(responses.decode_response, response, partial(_page_of, page), is_read=True)
    return ReceivedPage(page.next, len(page.rows), largest, decode)


def _page_of(page: PackedPage, response: NodeResponse) -> ListPage:
    now_ms = page.now_ms
    entries = [
        Entry(
            row.key.decode(),
            row.version.to_bytes(8).hex(),  # This equals version_text(), and takes a third of the time.
            row.size,
            row.content_type,
            row.value,
            seconds_until(row.expires_at_ms, now_ms) if row.expires_at_ms else None,
        )
        if row.version
        else common_prefix_entry(row.key.decode())
        for row in page.rows
    ]
    return ListPage(tuple(entries), page.next, responses.receipt_of(response.headers))
