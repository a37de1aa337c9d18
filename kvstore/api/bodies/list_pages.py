"""The compact form of a listing page, which a node sends instead of JSON if the request's Accept header names it.

A page of a thousand values takes several times longer to write and to read as JSON, where every value must be checked
for UTF-8 and escaped.
"""

from msgspec import Struct

from kvstore.storage.live_row import LiveRow

PACKED_PAGE_TYPE = "application/vnd.kvstore.page+msgpack"
"""The media type of a PackedPage in MessagePack."""
LARGE_PAGES = "pages=large"
"""A parameter of that media type in the Accept header. It allows pages of LARGE_PAGE_FACTOR times the requested limit.
"""
LARGE_PAGE_FACTOR = 4


class PackedPage(Struct, frozen=True, omit_defaults=True):
    """One page of GET /v1/kv."""

    rows: list[LiveRow]
    """The listed keys, in the order of the listing. A row with version 0 is a common prefix, and not a key."""
    next: str | None
    """The `after` parameter for the next page, or None on the last page."""
    now_ms: int
    """The node's clock in Unix milliseconds, from which the time until a value expires is computed."""
    snapshot: str | None = None
    """The `snapshot` parameter for the next page of a snapshot listing."""
