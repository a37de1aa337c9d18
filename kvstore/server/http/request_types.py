"""The two representations of an HTTP request: aiohttp's, and a lighter one for requests that bypass its parser."""

from __future__ import annotations

from typing import Any

from aiohttp import HttpVersion11
from aiohttp.web import BaseRequest
from multidict import CIMultiDictProxy

Headers = CIMultiDictProxy[str]


class FastRequest:
    """A request that aiohttp did not parse, because its headers were cached or it is part of `POST /v1/calls`.

    The class has the few attributes of aiohttp's BaseRequest that the pipeline and the handlers read.
    """

    __slots__ = ("headers", "method", "parse_cache", "raw_path")
    version = HttpVersion11
    keep_alive = True

    def __init__(self, method: str, raw_path: str, headers: Headers, parse_cache: dict[Any, Any]) -> None:
        self.method = method
        self.raw_path = raw_path
        self.headers = headers
        self.parse_cache = parse_cache
        """Values that were derived from the headers. Requests with equivalent headers share this dictionary."""


AnyRequest = FastRequest | BaseRequest
"""The method, path and headers of a request, whether or not aiohttp parsed it."""
