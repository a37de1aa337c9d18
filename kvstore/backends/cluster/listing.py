"""Requests one page of a listing or a count from a cluster, and decodes it."""

from collections.abc import Callable
from functools import partial

from msgspec import msgpack
from msgspec.structs import replace

from kvstore.api.bodies.list_pages import LARGE_PAGES, PACKED_PAGE_TYPE, PackedPage
from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.api.parsers.durations import seconds_until
from kvstore.api.paths import COUNT, LISTING
from kvstore.backends.cluster.encoding import responses, sessions
from kvstore.backends.cluster.encoding.requests import read_query_of
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.backends.store import CallOptions, PageCount, ReceivedPage
from kvstore.values import Entry, ListPage, common_prefix_entry

_ACCEPT = {"Accept": f"{PACKED_PAGE_TYPE}, application/json"}
"""Asks for the compact form of a page. The client also decodes a page in JSON."""
_ACCEPT_LARGE = {"Accept": f"{PACKED_PAGE_TYPE};{LARGE_PAGES}, application/json"}
RELEASE_TIMEOUT_S = 0.5
"""The timeout for freeing a snapshot early. It is short, because the caller waits, and an idle snapshot ends anyway."""
_Continuation = tuple[str | None, str | None]
"""The fields `next` and `snapshot` of a response."""
type _PageDecoder[Result] = Callable[[NodeResponse], tuple[Result, _Continuation]]
_decode_packed = msgpack.Decoder(PackedPage).decode


class HttpPageReader:
    """Reads pages with the options of one call, from the call's snapshot if it has one."""

    def __init__(self, nodes: Nodes, options: CallOptions, timeout_s: float) -> None:
        self._nodes = nodes
        self._options = options
        self._timeout_s = timeout_s

    async def page(self, prefix: str, after: str | None, limit: int, is_large: bool) -> ReceivedPage:
        """Return one page of a listing."""
        if self._options.snapshot is not None:
            limit = min(limit, LIST_LIMIT_MAX)
        values = "true" if self._options.with_values else None
        query = read_query_of(self._options, prefix=prefix or None, values=values, after=after, limit=limit)
        listing = self._options.listing
        reverse = "true" if listing.reverse else ""
        texts = {"start": listing.start, "end": listing.end, "reverse": reverse, "delimiter": listing.delimiter}
        parameters = {name: text for name, text in texts.items() if text}
        request = Request("GET", LISTING, query | parameters, _ACCEPT_LARGE if is_large else _ACCEPT)
        return await self._fetch(prefix, request, _received_page_of)

    async def count(self, prefix: str, after: str | None) -> PageCount:
        """Return the number of keys in one page, and the key after which to continue."""
        query = read_query_of(self._options, prefix=prefix or None, after=after)
        return await self._fetch(prefix, Request("GET", COUNT, query, is_open_ended=True), _count_of)

    async def _fetch[Result](self, prefix: str, request: Request, decode: _PageDecoder[Result]) -> Result:
        """Send the request for a page. With a snapshot, read the page from it, and note its id for the next page."""
        request = replace(request, outbox_endpoint=self._nodes.recent_changes.endpoint_for_prefix(prefix))
        if (snapshot := self._options.snapshot) is not None:
            query = {**request.query, "snapshot": snapshot.id or "true"}
            request = replace(request, query=query)
        if (session := self._options.session) is not None:
            request, decode = sessions.with_state(session, request), sessions.merging(session, decode)

        def decode_and_note_id(response: NodeResponse) -> Result:
            result, (next_after, snapshot_id) = decode(response)
            if snapshot is None:
                return result
            snapshot.release = None
            if next_after is not None:
                if not snapshot_id:
                    raise KeyError("snapshot")
                snapshot.id = snapshot_id
                query = {name: text for name, text in request.query.items() if name in ("prefix", "consistency")}
                release = Request("GET", COUNT, {**query, "snapshot": snapshot_id, "release": "true"})
                snapshot.release = partial(self._nodes.send, release, min(self._timeout_s, RELEASE_TIMEOUT_S))
            return result

        response = await self._nodes.send(request, self._timeout_s)
        return responses.decode_response(response, decode_and_note_id, is_read=True)


def _count_of(response: NodeResponse) -> tuple[PageCount, _Continuation]:
    count, next_after = responses.page_count_of("count", response)
    return (count, next_after), (next_after, response.json().get("snapshot"))


def _received_page_of(response: NodeResponse) -> tuple[ReceivedPage, _Continuation]:
    if not response.headers.get("Content-Type", "").startswith(PACKED_PAGE_TYPE):
        received = ReceivedPage.of(responses.page_of(response))
        return received, (received.next, response.json().get("snapshot"))
    page = _decode_packed(response.body)
    largest = max([len(row.value) for row in page.rows if row.value], default=0)
    decode = partial(responses.decode_response, response, partial(_page_of, page), is_read=True)
    return ReceivedPage(page.next, len(page.rows), largest, decode), (page.next, page.snapshot)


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
