"""Parses HTTP requests quickly by reusing headers that aiohttp has parsed before.

A client nearly always sends the same headers as in its previous request. So the headers that aiohttp parsed are cached
under their raw bytes, and a request with the same bytes skips the parser. The cache also matches headers that differ
only in values that change with every request, such as Content-Length or If-Match.

Anything unusual is left to aiohttp: other routes, data that is not exactly one complete request, and unseen headers.
"""

import re
from typing import Any

from aiohttp import hdrs, web
from msgspec import Struct
from multidict import CIMultiDictProxy, istr

from kvstore.api.bodies import shared_calls
from kvstore.api.headers import sessions
from kvstore.api.paths import CALLS, COUNT, KEYS, LISTING, WATCH_PROGRESS
from kvstore.server.http.connections.framing import BLANK_LINE
from kvstore.server.http.parsing.conditions import KV_FENCE
from kvstore.server.http.request_types import FastRequest, Headers
from kvstore.server.tracing import request_trace

ENTRIES_MAX = 512
"""The most entries in each table of the header cache. A full table is cleared."""
HEADER_BYTES_MAX = 1_024
"""The headers of a request are cached only if together they are no longer than this, which bounds the cache's size."""
_TARGET = rb"[A-Za-z0-9._~!$&'()*+,;=:@%/?-]{0,4000}"
"""Matches a request target that aiohttp would accept unchanged: not too long, and only plain RFC 3986 characters."""
_PATHS = {
    **shared_calls.PATHS,
    "GET": (KEYS, rf"{LISTING}\?", rf"{COUNT}\?"),
    "HEAD": (KEYS,),
    "POST": (*shared_calls.PATHS["POST"], CALLS, WATCH_PROGRESS),
}
"""Patterns for the paths, by HTTP method, whose requests may bypass aiohttp's parser. Their handlers do not need
aiohttp's request object.
"""
_METHOD = "|".join(f"{method}(?= (?:{'|'.join(paths)})(?!(?<=/)[ ?]))" for method, paths in _PATHS.items()).encode()
"""Matches the method at the start of a request line, but only if the path that follows may bypass aiohttp's parser. A
path that lacks its key or lock name does not match.
"""
_REQUEST_LINE = re.compile(rb"(%b) (%b) HTTP/1\.1\r\n" % (_METHOD, _TARGET))
_VARIABLE_HEADER = re.compile(
    rb"\r\n(Content-Length|If-Match|If-None-Match|KV-Turn|Idempotency-Key|X-Request-Id|Traceparent"
    rb"|KV-Lock-Token|KV-New-Token)"
    rb": ([!-~]{1,128})(?=\r\n)",
    re.IGNORECASE,
)
"""Matches a header, such as Content-Length, whose value differs from request to request. Only values that aiohttp's
parser would leave unchanged match.
"""
_INDEPENDENT_OF_PARSE_CACHE = frozenset(
    {"content-length", "if-match", "if-none-match", "kv-turn", "idempotency-key", "kv-lock-token", "kv-new-token"}
)
"""Requests that differ only in the values of these headers share a parse cache, so handlers must not reuse those."""
_METHODS = {method.encode(): method for method in _PATHS}
_UNSUPPORTED_HEADERS = (
    hdrs.TRANSFER_ENCODING,
    hdrs.EXPECT,
    hdrs.UPGRADE,
    hdrs.IF_MODIFIED_SINCE,
    hdrs.IF_UNMODIFIED_SINCE,
    KV_FENCE,
    sessions.HEADER,
    request_trace.HEADER,
)
"""A request with one of these headers needs extra processing, so it never bypasses aiohttp's parser."""


class CachedHeaders(Struct):
    """The parsed headers of a request, and the length of the body that they announce."""

    headers: Headers
    body_bytes: int
    parse_cache: dict[Any, Any]
    """Values that handlers have derived from these headers, such as the validated content type."""


class _HeaderTemplate:
    """Cached headers, and the names of those headers whose values change from request to request."""

    __slots__ = ("cached", "length_index", "names", "shares_parse_cache")

    def __init__(self, cached: CachedHeaders, names: list[str]) -> None:
        lowered = [name.lower() for name in names]
        self.cached = cached
        self.names = [(index, istr(name)) for index, name in enumerate(names) if lowered[index] != "content-length"]
        """The position and name of each such header, except Content-Length, which no handler reads."""
        self.length_index = lowered.index("content-length") if "content-length" in lowered else None
        self.shares_parse_cache = _INDEPENDENT_OF_PARSE_CACHE.issuperset(lowered)


class HeaderCache:
    """Maps raw header bytes to the headers that aiohttp parsed from them. All connections of a node share one cache."""

    def __init__(self) -> None:
        self._exact: dict[bytes, CachedHeaders] = {}
        self._templates: dict[tuple[bytes, ...], _HeaderTemplate] = {}
        """Parsed headers, keyed by their raw bytes without the values that differ between requests, such as
        Content-Length.
        """

    def parse(self, data: bytes) -> tuple[FastRequest, bytes] | None:
        """Return the request and its body if `data` is exactly one request with cached headers, or else None."""
        line = _REQUEST_LINE.match(data)
        if line is None:
            return None
        start = line.end() - 2
        end = data.find(BLANK_LINE, start, start + HEADER_BYTES_MAX) + 2
        raw_headers = data[start:end]
        cached = self._exact.get(raw_headers) or self._from_template(raw_headers)
        if cached is None or len(data) - end - 2 != cached.body_bytes:
            return None
        method, path = line.groups()
        request = FastRequest(_METHODS[method], path.decode("ascii"), cached.headers, cached.parse_cache)
        return request, data[end + 2 :]

    def learn(self, data: bytes, request: web.BaseRequest) -> None:
        """Cache the headers of a request that aiohttp has parsed. `data` must be exactly the bytes of that request."""
        headers = request.headers
        line = _REQUEST_LINE.match(data)
        if line is None or not request.keep_alive or any(name in headers for name in _UNSUPPORTED_HEADERS):
            return
        start = line.end() - 2
        end = data.find(BLANK_LINE, start, start + HEADER_BYTES_MAX) + 2
        if end > start:
            cached = CachedHeaders(headers, len(data) - end - 2, {})
            _insert(self._exact, data[start:end], cached)
            parts = _VARIABLE_HEADER.split(data[start:end])
            del parts[2::3]
            names = [name.decode() for name in parts[1::2]]
            if all(len(headers.getall(name, ())) == 1 for name in names):
                _insert(self._templates, tuple(parts), _HeaderTemplate(cached, names))

    def _from_template(self, raw_headers: bytes) -> CachedHeaders | None:
        """Build parsed headers from cached ones that differ only in per-request values such as Content-Length.

        Return None if the cache has no such headers.
        """
        parts = _VARIABLE_HEADER.split(raw_headers)  # The parts are: text, name, value, text, name, value, ..., text.
        values = parts[2::3]
        del parts[2::3]
        if (template := self._templates.get(tuple(parts))) is None:
            return None
        base = template.cached
        length = b"0" if template.length_index is None else values[template.length_index]
        if not length.isdigit():
            return None
        if not template.names:
            cached = CachedHeaders(base.headers, int(length), base.parse_cache)
            _insert(self._exact, raw_headers, cached)
            return cached
        headers = base.headers.copy()
        for index, name in template.names:
            headers[name] = values[index].decode()
        parse_cache = base.parse_cache if template.shares_parse_cache else {}
        return CachedHeaders(CIMultiDictProxy(headers), int(length), parse_cache)


def _insert[Key, Value](table: dict[Key, Value], key: Key, value: Value) -> None:
    if len(table) >= ENTRIES_MAX:
        table.clear()
    table[key] = value
