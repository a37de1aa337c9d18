"""Who may ask at all, asked of every request; and what is answered to bytes that are none.

A page in somebody's browser can reach a node on his machine or network. Two things keep it out: the Host header must
name this cluster (a page that rebinds its own DNS name to our address still sends its own name), and an Origin, which
browsers add, must be our own.
"""

from __future__ import annotations

import ast
import ipaddress
import re
from collections.abc import Callable, Iterable
from typing import NamedTuple

from aiohttp import HttpVersion10, HttpVersion11, hdrs
from aiohttp.http_exceptions import BadHttpMessage, BadHttpMethod, BadStatusLine, InvalidURLError, LineTooLong
from aiohttp.web import BaseRequest
from yarl import URL

from kvstore.api.addresses import parse_host
from kvstore.server.http.responses.response import AnyRequest, Problem

REMEMBERED_MAX = 1_024
"""Host headers found good; a cluster is called by a handful of names."""


class RequestGuard:
    """Refuses what is not for this cluster."""

    def __init__(
        self, own: Iterable[str], allowed: Iterable[str], members: Callable[[], Iterable[str]], scheme: str = "http"
    ) -> None:
        """own: hosts that this node is known under; allowed: those that its owner named; members: theirs, now."""
        self._allowed = frozenset(host.lower() for host in allowed)
        self._own = self._allowed | {host.lower() for host in own}
        self._members = members
        self._scheme = scheme
        self._good: set[str] = set()

    def check(self, request: AnyRequest) -> None:
        """Raises Problem http-version, bad-request, expectation-failed or forbidden."""
        if request.version not in (HttpVersion11, HttpVersion10):
            raise Problem("http-version", "Send the request as HTTP/1.1.", close=True)
        headers = request.headers
        if hdrs.TRANSFER_ENCODING in headers:
            _check_coding(request)
        if hdrs.EXPECT in headers:
            _check_expectation(request)
        host = headers.get(hdrs.HOST, "")
        if host not in self._good and (host or request.version == HttpVersion11):  # which HTTP/1.0 may leave out
            self._check_host(host)
        if hdrs.ORIGIN in headers:
            self._check_origin(headers.getall(hdrs.ORIGIN), host)

    def _check_host(self, host: str) -> None:
        name = host_name(host)
        if name is None:
            raise Problem("bad-request", f"Host {host!a:.80} is not HOST or HOST:PORT.", close=True)
        if not self._is_ours(name):
            raise Problem(
                "forbidden",
                f"This node does not go by the name {name!a:.80}. Call it by its address, by a member's name or by "
                "a member's host name, or start it with --allowed-hosts.",
            )
        if len(self._good) >= REMEMBERED_MAX:
            self._good.clear()
        self._good.add(host)

    def _is_ours(self, name: str) -> bool:
        if name in self._own or name == "localhost" or name.endswith(".localhost"):
            return True
        wildcard = f"*.{name.partition('.')[2]}"  # as a certificate has it
        return _is_address(name) or not {name, wildcard}.isdisjoint(self._members())

    def _check_origin(self, origins: list[str], host: str) -> None:
        for origin in origins:
            scheme, _, authority = origin.lower().partition("://")
            same = scheme == self._scheme and authority == host.lower()
            if not same and not (scheme in ("http", "https") and host_name(authority) in self._allowed):
                raise Problem("forbidden", f"Pages of {origin!a:.80} may not use this store; see --allowed-hosts.")


def cors_headers(request: AnyRequest) -> str:
    """The header lines by which a page that the guard has let in may read the answer, too (CORS)."""
    origin = request.headers.get(hdrs.ORIGIN, "")
    return f"Access-Control-Allow-Origin: {origin}\r\nVary: Origin\r\n" if origin and origin.isascii() else ""


def to_origin_form(request: BaseRequest, own_scheme: str) -> BaseRequest:
    """The request with the path as its target, where it came with a whole URL; that one's host then is the one that is
    asked for. Raises Problem."""
    target = request.raw_path
    if target.startswith("/") or (target, request.method) == ("*", hdrs.METH_OPTIONS):
        return request
    scheme, _, rest = target.partition("://")
    if scheme.lower() not in ("http", own_scheme):
        raise Problem("bad-request", "The request line must have a path, such as /v1/kv/name.", close=True)
    host = re.split("[/?#]", rest, maxsplit=1)[0]
    path = rest[len(host) :]
    headers = request.headers.copy()
    headers[hdrs.HOST] = host
    return request.clone(rel_url=URL(path if path.startswith("/") else f"/{path}", encoded=True), headers=headers)


def _check_coding(request: AnyRequest) -> None:
    """Of a body that is coded in another way than in chunks, only the sender knows what it means."""
    coding = request.headers[hdrs.TRANSFER_ENCODING]
    if request.version == HttpVersion10:
        raise Problem("bad-request", "HTTP/1.0 has no Transfer-Encoding; nothing was done.", close=True)
    if coding.strip(" \t,").lower() != "chunked":
        detail = f"Transfer-Encoding {coding!a:.40} is not known here, only chunked; nothing was done."
        raise Problem("bad-request", detail, status=501, close=True)


def _check_expectation(request: AnyRequest) -> None:
    expected = request.headers[hdrs.EXPECT]
    if request.version == HttpVersion11 and expected.lower() != "100-continue":
        raise Problem("expectation-failed", f"Expect: {expected!a:.40} can't be met; leave it out.", close=True)


def host_name(host: str) -> str | None:
    """The name or address in a Host header, in lower case, without port or brackets; None when it is malformed."""
    name, colon, port = host.rpartition(":")
    if not colon or host.endswith("]"):  # no port; the colons are an IPv6 address's
        name = host
        port = ""
    try:
        return parse_host(name).removesuffix(".") if _is_port(port) else None
    except ValueError:
        return None


def _is_port(text: str) -> bool:
    return text == "" or (text.isascii() and text.isdigit() and len(text) <= 5)


def _is_address(name: str) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return "%" not in name


# -- bytes that the parser stumbled over -------------------------------------------------------------------------------
# Nothing of what came is echoed, in the answer or in the log: it may be another protocol's, or an attack's.

LINE_BYTES_MAX = 8_190
"""Of the request line, and of a header: two escaped keys of 1,024 bytes fit."""
HEADERS_MAX = 64

_LINE = re.compile(rb"(?:^|\r\n)([A-Za-z][A-Za-z-]{0,31}) (/[^ \r\n]*)")
_WHOLE_LINE = re.compile(rb"([!#$%&'*+.^_`|~0-9A-Za-z-]{1,32}) (/[^ ]*) HTTP/1\.[01]")
_SHOWN_BY_PARSER = re.compile(r"\n  (b(['\"]).*\2)\n")
_CLEARER = {
    "Duplicate Content-Length": "it has two Content-Length headers",
    "Duplicate 'Host' header found.": "it has two Host headers",
    "Missing 'Host' header in request.": "its Host header is missing",
    "Transfer-Encoding can't be present with Content-Length": "it has both Content-Length and Transfer-Encoding",
    "Invalid method encountered": "it does not begin with a method, such as GET",
    "Expected space after method": "it does not begin with a method, such as GET",
    "Expected HTTP/, RTSP/ or ICE/": "its first line has no HTTP/1.1 behind the path; escape spaces in paths as %20",
    "Unexpected char in url schema": "its path does not begin with '/'",
    "Invalid char in url path": "there is a character in its path that must be escaped, such as %C3%A9 for an accent",
    "Received HTTPS traffic on an HTTP port": "it is HTTPS, and this port speaks plain HTTP",
}
"""Where the parser's own words can be said better."""


class RequestLine(NamedTuple):
    """What is known of a request that could not be parsed; empty where it is not."""

    method: str
    path: str


def request_line(fault: BaseException | None, data: bytes) -> RequestLine:
    """The request line in the bytes last received, or in the parser's own words."""
    if isinstance(fault, BadHttpMethod) and (line := _whole_line(fault)) is not None:
        return line
    lines = _LINE.findall(data)
    if lines:
        return RequestLine(lines[-1][0].decode("ascii"), lines[-1][1].decode("latin-1"))
    return RequestLine("", bytes(fault.args[0]).decode("latin-1") if _is_long_path(fault) and fault else "")


def problem_of_noise(fault: BaseException | None) -> Problem | None:
    """What is answered; None to a request that is well formed up to a method that the parser has never heard of, since
    whoever knows the routes can say which methods there are."""
    match fault:
        case BadHttpMethod() if _whole_line(fault) is not None:
            return None
        case LineTooLong() if _is_long_path(fault):
            return _too_large(414, f"The request line is longer than {LINE_BYTES_MAX:,} bytes.", LINE_BYTES_MAX)
        case LineTooLong():
            return _too_large(431, f"A header is longer than {LINE_BYTES_MAX:,} bytes.", LINE_BYTES_MAX)
        case BadHttpMessage(message="Too many headers received"):
            return _too_large(431, f"There are more than {HEADERS_MAX} headers.", HEADERS_MAX)
        case BadHttpMessage():
            detail = f"The request can't be understood: {reason(fault)}. Nothing was done; the connection is closed."
            return Problem("bad-request", detail, close=True)
        case _:
            return Problem("internal", "This node failed; its log says why.", outcome="unknown", close=True)


def reason(fault: BaseException | None) -> str:
    """Why the bytes are no request, without any of them."""
    if isinstance(fault, LineTooLong):
        return "a line is too long"
    if not isinstance(fault, BadHttpMessage):
        return type(fault).__name__
    words = fault.message
    if isinstance(fault, BadStatusLine):
        words = words.removeprefix("Bad status line:\n").strip()
    if isinstance(fault, InvalidURLError) and "\n" not in words:
        return "its path can't be parsed"
    words = words.partition(":\n")[0].partition(": ")[0]
    return _CLEARER.get(words) or f"{words[:1].lower()}{words[1:]}".rstrip(".")


def _too_large(status: int, detail: str, limit: int) -> Problem:
    return Problem("too-large", f"{detail} Nothing was done.", status=status, limit=limit, close=True)


def _is_long_path(fault: BaseException | None) -> bool:
    return isinstance(fault, LineTooLong) and bytes(fault.args[0])[:1] == b"/"


def _whole_line(fault: BadHttpMethod) -> RequestLine | None:
    """The request line whose method the parser refused; it stands in its message as Python writes bytes."""
    shown = _SHOWN_BY_PARSER.search(fault.message)
    line = _WHOLE_LINE.fullmatch(ast.literal_eval(shown[1])) if shown is not None else None
    return None if line is None else RequestLine(line[1].decode("ascii"), line[2].decode("latin-1"))
