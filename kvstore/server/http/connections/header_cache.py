"""Known heads: what a client says in front of a request is nearly always what it said in front of the one before.

So what aiohttp's parser made of a head's lines below the first is remembered under those very bytes: where they come
again, they mean the same, and the parser is not asked. Nor is it where nothing differs but the value of a header that
is another one each time, such as the length of the body or the version in If-Match. Whatever is out of the ordinary is
the parser's: other first lines than a plain one for a key, anything that is not one whole request, heads that nobody
has sent before.
"""

from __future__ import annotations

import re
from typing import Any, TypeVar

from aiohttp import hdrs, web
from multidict import CIMultiDictProxy

from kvstore.api import sessions, shared_calls
from kvstore.api.paths import CALLS, KEYS
from kvstore.server.http.parsing.conditions import KV_FENCE
from kvstore.server.http.responses.response import FastRequest
from kvstore.server.tracing import request_trace

Key = TypeVar("Key")
Head = TypeVar("Head")

ENTRIES_MAX = 512
HEADER_BYTES_MAX = 1_024
"""A longer head is not remembered."""
PARSE_CACHE_MAX = 64
"""What is remembered with one head, by route and query."""
_BLANK_LINE = b"\r\n\r\n"
_REST = rb"[A-Za-z0-9._~!$&'()*+,;=:@%/?-]{0,4000}"
_PATHS = {**shared_calls.PATHS, "HEAD": (KEYS,), "POST": (*shared_calls.PATHS["POST"], CALLS)}
"""The routes that need nothing of aiohttp's request: those that can be calls, and shared requests themselves.
A path that lacks its key or name is left to aiohttp."""
_METHOD = "|".join(f"{method}(?= (?:{'|'.join(paths)})(?!(?<=/)[ ?]))" for method, paths in _PATHS.items()).encode()
"""Matches a method if one of its paths follows."""
_KEY_LINE = re.compile(rb"(%b) (%b) HTTP/1\.1\r\n" % (_METHOD, _REST))
"""The characters of RFC 3986, but for those that aiohttp's parser has a word to say about. So it has of long lines."""
_CHANGING = re.compile(
    rb"\r\n(Content-Length|If-Match|If-None-Match|KV-Turn|Idempotency-Key|X-Request-Id|Traceparent"
    rb"|KV-Lock-Token|KV-New-Token)"
    rb": ([!-~]{1,128})(?=\r\n)",
    re.IGNORECASE,
)
"""Headers that have another value each time, of characters that the parser leaves as they are."""
_NOT_PARSED = frozenset({"content-length", "idempotency-key", "kv-lock-token", "kv-new-token"})
"""Nothing in `CachedHeaders.parsed` depends on the values of these headers."""
_METHODS = {method.encode(): method for method in _PATHS}
_OUT_OF_THE_ORDINARY = (
    hdrs.TRANSFER_ENCODING,
    hdrs.EXPECT,
    hdrs.UPGRADE,
    KV_FENCE,
    sessions.HEADER,
    request_trace.HEADER,
)
"""What asks for more than an answer to the bytes that are here."""


class CachedHeaders:
    """The lines of a head below its first."""

    __slots__ = ("body_bytes", "headers", "parse_cache")

    def __init__(self, headers: CIMultiDictProxy[str], body_bytes: int, parsed: dict[Any, Any]) -> None:
        self.headers = headers
        self.body_bytes = body_bytes
        self.parse_cache = parsed
        """See FastRequest."""


class _Template:
    """A known head, and the names of its headers whose values change from request to request."""

    __slots__ = ("head", "length_at", "names", "shares_parsed")

    def __init__(self, head: CachedHeaders, names: list[str]) -> None:
        lowered = [name.lower() for name in names]
        self.head = head
        self.names = names
        self.length_at = lowered.index("content-length") if "content-length" in lowered else None
        self.shares_parsed = _NOT_PARSED.issuperset(lowered)


class HeaderCache:
    """Those of all connections."""

    def __init__(self) -> None:
        self._exact: dict[bytes, CachedHeaders] = {}
        self._templates: dict[tuple[bytes, ...], _Template] = {}
        """By their lines without the values that change."""

    def parse(self, data: bytes) -> tuple[FastRequest, bytes] | None:
        """Head and body of the one request that the bytes are, from the first to the last, if its head is known."""
        line = _KEY_LINE.match(data)
        if line is None:
            return None
        at = line.end() - 2
        end = data.find(_BLANK_LINE, at, at + HEADER_BYTES_MAX) + 2
        known = self._exact.get(data[at:end]) or self._like(data[at:end])
        if known is None or len(data) - end - 2 != known.body_bytes:
            return None
        if len(known.parse_cache) > PARSE_CACHE_MAX:
            known.parse_cache.clear()
        method, path = line.groups()
        head = FastRequest(_METHODS[method], path.decode("ascii"), known.headers, known.parse_cache)
        return head, data[end + 2 :]

    def learn(self, data: bytes, request: web.BaseRequest) -> None:
        """Remembers what the parser made of a request; `data` is that one, from the first byte to the last."""
        headers = request.headers
        line = _KEY_LINE.match(data)
        if line is None or not request.keep_alive or any(name in headers for name in _OUT_OF_THE_ORDINARY):
            return
        at = line.end() - 2
        end = data.find(_BLANK_LINE, at, at + HEADER_BYTES_MAX) + 2
        if end > at:
            known = CachedHeaders(headers, len(data) - end - 2, {})
            _remember(self._exact, data[at:end], known)
            parts = _CHANGING.split(data[at:end])
            del parts[2::3]
            names = [name.decode() for name in parts[1::2]]
            if all(len(headers.getall(name, ())) == 1 for name in names):
                _remember(self._templates, tuple(parts), _Template(known, names))

    def _like(self, lines: bytes) -> CachedHeaders | None:
        """The head with these lines, where one is known that differs in such values only."""
        parts = _CHANGING.split(lines)  # text, name, value, text, name, value, ..., text
        values = parts[2::3]
        del parts[2::3]
        if (template := self._templates.get(tuple(parts))) is None:
            return None
        like = template.head
        length = b"0" if template.length_at is None else values[template.length_at]
        if not length.isdigit():
            return None
        if len(values) == 1 and template.length_at is not None:
            known = CachedHeaders(like.headers, int(length), like.parse_cache)
            _remember(self._exact, lines, known)
            return known
        headers = like.headers.copy()
        for name, value in zip(template.names, values, strict=True):
            headers[name] = value.decode()
        return CachedHeaders(CIMultiDictProxy(headers), int(length), like.parse_cache if template.shares_parsed else {})


def _remember(heads: dict[Key, Head], key: Key, head: Head) -> None:
    if len(heads) >= ENTRIES_MAX:
        heads.clear()
    heads[key] = head
