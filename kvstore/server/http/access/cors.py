"""Lets web pages from the origins in `--cors-origins` use the whole API (the Fetch standard's CORS protocol).

No response has `Access-Control-Allow-Credentials`, so a page must send its token itself.
"""

import re
from collections.abc import Iterable

from aiohttp import hdrs

from kvstore.server.config.origins import ANY_ORIGIN
from kvstore.server.http.request_types import AnyRequest
from kvstore.server.http.responses.response import Response

PREFLIGHT_MAX_AGE_S = 7_200
"""Chromium's limit. A long time is safe, because the node also checks the origin of each request."""
_METHODS = "GET, HEAD, PUT, POST, PATCH, DELETE"
_HEADER_LIST = re.compile(r"[-\w, ]{1,4096}", re.ASCII)
_HEADER_NAME = re.compile(r"^([\w-]+):", re.MULTILINE)


class CorsPolicy:
    def __init__(self, origins: Iterable[str]) -> None:
        self._origins = frozenset(origins)

    def allows(self, origin: str) -> bool:
        return origin in self._origins or ANY_ORIGIN in self._origins

    def preflight_response(self, request: AnyRequest) -> Response | None:
        """Return the response if the request is a preflight from an allowed origin. It needs no token."""
        headers = request.headers
        is_preflight = request.method == hdrs.METH_OPTIONS and hdrs.ACCESS_CONTROL_REQUEST_METHOD in headers
        if not (is_preflight and self._allows_sender(request)):
            return None
        lines = f"Access-Control-Allow-Methods: {_METHODS}\r\nAccess-Control-Max-Age: {PREFLIGHT_MAX_AGE_S}\r\n"
        if _HEADER_LIST.fullmatch(wanted := headers.get(hdrs.ACCESS_CONTROL_REQUEST_HEADERS, "")):
            lines += f"Access-Control-Allow-Headers: {wanted}\r\n"
        return Response(204, lines, b"")

    def add_headers(self, request: AnyRequest, response: Response) -> None:
        """Let an allowed origin read a response and all of its headers, including those of an error."""
        if not has_cors_headers(response.headers):
            response.common_headers += "Vary: Origin\r\n"
        if self._allows_sender(request):
            names = ", ".join(dict.fromkeys(_HEADER_NAME.findall(response.headers + response.common_headers)))
            response.common_headers += f"Access-Control-Expose-Headers: {names}\r\n"
            if not has_cors_headers(response.headers):
                origin = ANY_ORIGIN if ANY_ORIGIN in self._origins else request.headers[hdrs.ORIGIN]
                response.common_headers += f"Access-Control-Allow-Origin: {origin}\r\n"

    def _allows_sender(self, request: AnyRequest) -> bool:
        return hdrs.ORIGIN in request.headers and self.allows(request.headers[hdrs.ORIGIN])


def cors_headers(request: AnyRequest) -> str:
    """Return the header lines that let a page read a listing or a watch, which `--allowed-hosts` is enough for.

    The Origin must already have been checked.
    """
    origin = request.headers.get(hdrs.ORIGIN, "")
    return f"Access-Control-Allow-Origin: {origin}\r\nVary: Origin\r\n" if origin and origin.isascii() else ""


def has_cors_headers(lines: str) -> bool:
    return "\nAccess-Control-Allow-Origin: " in lines
