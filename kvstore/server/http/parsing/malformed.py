"""Explains why aiohttp's parser rejected the bytes that a client sent.

Neither the response nor the log quotes those bytes, because they may belong to another protocol or to an attack.
"""

import ast
import re
from typing import NamedTuple

from aiohttp.http_exceptions import BadHttpMessage, BadHttpMethod, BadStatusLine, InvalidURLError, LineTooLong

from kvstore.server.http.responses.problems import Problem

LINE_BYTES_MAX = 8_190
"""The size limit of the request line and of each header. Two fully escaped keys of 1,024 bytes fit in one line."""
HEADERS_MAX = 64
"""The largest number of headers that a request may have."""

_METHOD_AND_PATH = re.compile(rb"(?:^|\r\n)([A-Za-z][A-Za-z-]{0,31}) (/[^ \r\n]*)")
_REQUEST_LINE = re.compile(rb"([!#$%&'*+.^_`|~0-9A-Za-z-]{1,32}) (/[^ ]*) HTTP/1\.[01]")
_QUOTED_BY_PARSER = re.compile(r"\n  (b(['\"]).*\2)\n")
_CLEARER_MESSAGES = {
    "Duplicate Content-Length": "it has two Content-Length headers",
    "Duplicate 'Host' header found.": "it has two Host headers",
    "Missing 'Host' header in request.": "its Host header is missing",
    "Transfer-Encoding can't be present with Content-Length": "it has both Content-Length and Transfer-Encoding",
    "Invalid method encountered": "it does not begin with a method, such as GET",
    "Expected space after method": "it does not begin with a method, such as GET",
    "Expected HTTP/, RTSP/ or ICE/": "its first line has no HTTP/1.1 after the path; escape spaces in paths as %20",
    "Unexpected char in url schema": "its path does not begin with '/'",
    "Invalid char in url path": "there is a character in its path that must be escaped, such as %C3%A9 for an accent",
    "Received HTTPS traffic on an HTTP port": "it is HTTPS, and this port speaks plain HTTP",
}
"""Replacements for error messages of aiohttp's parser. Each one follows the words "Invalid HTTP request:"."""


class RequestLine(NamedTuple):
    """The method and path of a request that could not be parsed. A field is empty if it is unknown."""

    method: str
    path: str


def recover_request_line(error: BaseException | None, data: bytes) -> RequestLine:
    """Find the method and path of a malformed request, in the parser's error or in the last bytes received."""
    if isinstance(error, BadHttpMethod) and (line := _line_with_unknown_method(error)) is not None:
        return line
    lines = _METHOD_AND_PATH.findall(data)
    if lines:
        return RequestLine(lines[-1][0].decode("ascii"), lines[-1][1].decode("latin-1"))
    return RequestLine("", bytes(error.args[0]).decode("latin-1") if _is_long_path(error) and error else "")


def parse_error_problem(error: BaseException | None) -> Problem | None:
    """Return the HTTP error for a request that aiohttp's parser has rejected.

    Return None if the request line is valid except for an unknown method. The caller knows the routes, so it can list
    the allowed methods.
    """
    match error:
        case BadHttpMethod() if _line_with_unknown_method(error) is not None:
            return None
        case LineTooLong() if _is_long_path(error):
            return _too_large(414, f"the request line is longer than {LINE_BYTES_MAX:,} bytes", LINE_BYTES_MAX)
        case LineTooLong():
            return _too_large(431, f"a header is longer than {LINE_BYTES_MAX:,} bytes", LINE_BYTES_MAX)
        case BadHttpMessage(message="Too many headers received"):
            return _too_large(431, f"it has more than {HEADERS_MAX} headers", HEADERS_MAX)
        case BadHttpMessage():
            detail = f"Invalid HTTP request: {parse_error_reason(error)}. Nothing was done. The connection is closed."
            return Problem("bad-request", detail, close=True)
        case _:
            return Problem("internal", "Internal error. See the log of this node.", outcome="unknown", close=True)


def parse_error_reason(error: BaseException | None) -> str:
    """Describe an error of aiohttp's parser without quoting the bytes that the client sent."""
    if isinstance(error, LineTooLong):
        return "a line is too long"
    if not isinstance(error, BadHttpMessage):
        return type(error).__name__
    message = error.message
    if isinstance(error, BadStatusLine):
        message = message.removeprefix("Bad status line:\n").strip()
    if isinstance(error, InvalidURLError) and "\n" not in message:
        return "its path can't be parsed"
    message = message.partition(":\n")[0].partition(": ")[0]
    return _CLEARER_MESSAGES.get(message) or f"{message[:1].lower()}{message[1:]}".rstrip(".")


def _too_large(status: int, reason: str, limit: int) -> Problem:
    detail = f"Request too large: {reason}. Nothing was done."
    return Problem("too-large", detail, status=status, limit=limit, close=True)


def _is_long_path(error: BaseException | None) -> bool:
    return isinstance(error, LineTooLong) and bytes(error.args[0])[:1] == b"/"


def _line_with_unknown_method(error: BadHttpMethod) -> RequestLine | None:
    """Return the request line whose method the parser rejected. The error message quotes it as a bytes literal."""
    quoted = _QUOTED_BY_PARSER.search(error.message)
    line = _REQUEST_LINE.fullmatch(ast.literal_eval(quoted[1])) if quoted is not None else None
    return None if line is None else RequestLine(line[1].decode("ascii"), line[2].decode("latin-1"))
