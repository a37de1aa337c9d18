"""The two representations of an HTTP request: aiohttp's, and a lighter one for requests that bypass its parser."""

from typing import Any, ClassVar

from aiohttp import HttpVersion, HttpVersion11
from aiohttp.web import BaseRequest
from msgspec import Struct
from multidict import CIMultiDictProxy

Headers = CIMultiDictProxy[str]


class FastRequest(Struct):
    """A request that aiohttp did not parse, because its headers were cached or it is part of `POST /v1/calls`.

    The class has the few attributes of aiohttp's BaseRequest that the pipeline and the handlers read.
    """

    method: str
    raw_path: str
    headers: Headers
    parse_cache: dict[Any, Any]
    """Values that were derived from the headers. Requests with equivalent headers share this dictionary.

    Nothing is evicted from it, so its keys must come from a small set, such as methods and consistency levels.
    """
    version: ClassVar[HttpVersion] = HttpVersion11
    keep_alive: ClassVar[bool] = True


AnyRequest = FastRequest | BaseRequest
"""The method, path and headers of a request, whether or not aiohttp parsed it."""
