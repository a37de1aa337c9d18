"""An incremental parser for one HTTP/1.1 response, and the check that its body is whole. It does no I/O."""

from collections.abc import Mapping
from functools import lru_cache

from multidict import CIMultiDict

from kvstore.api.paths import VALUE_LENGTH
from kvstore.backends.cluster.transport.connection_errors import lost_response_error
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.errors import KvstoreError

HEADER_BYTES_MAX = 64 << 10
"""The size limit of a response's header section, and of a chunk header or trailer."""
_UNTIL_CLOSED = 1 << 62


def parse_headers(lines: str) -> CIMultiDict[str]:
    """Parse header lines that each end with CRLF."""
    return CIMultiDict(list(map(_parse_line, lines.split("\r\n")[:-1])))


@lru_cache(128)  # Most lines are the same in every response.
def _parse_line(line: str) -> tuple[str, str]:
    name, _, value = line.partition(":")
    return name, value.strip()


class ResponseParser:
    """Parses one HTTP response incrementally. The response must not be to a HEAD request."""

    def __init__(self) -> None:
        self.status = 0
        """The HTTP status, or 0 until all headers have arrived."""
        self.headers: Mapping[str, str] = {}
        self.body: list[bytes] = []
        """The parts of the body that have arrived so far. The caller may remove the parts that it has processed."""
        self.is_complete = False
        self.is_reusable = True
        """Whether the connection may carry another request."""
        self.may_be_cut_off = False
        """Whether only a TLS connection that broke has marked the end of the body (RFC 9112, section 9.8)."""
        self._buffer = b""
        self._remaining_bytes = 0
        """The number of bytes that are still missing from the body, or from the current chunk."""
        self._is_chunked = False

    def feed(self, data: bytes) -> None:
        """Consume bytes from the connection. Raises ValueError if they are not an HTTP response."""
        data = self._buffer + data
        self._buffer = b""
        while not self.status:
            section, separator, rest = data.partition(b"\r\n\r\n")
            if not separator:
                if not b"HTTP/1.".startswith(data[:7]):  # Another protocol may never send an empty line.
                    raise ValueError("the response is not HTTP/1")
                self._buffer_incomplete(data)
                return
            self._parse_header_section(section.decode("utf-8", "surrogateescape"))
            data = rest
        data = self._feed_chunks(data) if self._is_chunked else self._take(data)
        self.is_complete = self.is_complete or not (self._is_chunked or self._remaining_bytes)
        if data:
            self.is_reusable = False

    def feed_eof(self, may_be_cut_off: bool = False) -> None:
        """Record that the connection has closed, which completes a body that has no declared length."""
        if self._remaining_bytes > _UNTIL_CLOSED // 2:
            self.is_complete = True
            self.may_be_cut_off = may_be_cut_off

    def _parse_header_section(self, section: str) -> None:
        first, *lines = section.split("\r\n")
        if not first.startswith("HTTP/1."):
            raise ValueError("the response is not HTTP/1")
        if (status := int(first[9:12])) < 200:
            return
        headers = CIMultiDict(list(map(_parse_line, lines)))
        self.status = status
        self.headers = headers
        self.is_reusable = first[7] == "1" and "close" not in headers.get("Connection", "").lower()
        if status in (204, 304):
            return
        if "Transfer-Encoding" in headers:
            self._is_chunked = True
        elif "Content-Length" in headers:
            self._remaining_bytes = _parse_size(headers["Content-Length"], 10)
        else:
            self._remaining_bytes = _UNTIL_CLOSED
            self.is_reusable = False

    def _take(self, data: bytes) -> bytes:
        """Move the expected bytes into the body, and return the rest."""
        part = data[: self._remaining_bytes]
        self.body.append(part)
        self._remaining_bytes -= len(part)
        return data[len(part) :]

    def _feed_chunks(self, data: bytes) -> bytes:
        while data := self._take(data):
            line, separator, rest = data.removeprefix(b"\r\n").partition(b"\r\n")
            size = _parse_size(line.partition(b";")[0], 16) if separator else None
            if size == 0:
                _, separator, rest = (b"\r\n" + rest).partition(b"\r\n\r\n")  # Trailers are skipped.
            if not separator or size is None:
                self._buffer_incomplete(data)
                return b""
            if size == 0:
                self.is_complete = True
                return rest
            self._remaining_bytes = size
            data = rest
        return b""

    def _buffer_incomplete(self, data: bytes) -> None:
        if len(data) > HEADER_BYTES_MAX:
            raise ValueError("a line of the response is too long")
        self._buffer = data


def response_of(method: str, parser: ResponseParser, endpoint: str) -> NodeResponse | KvstoreError:
    """Return a response that the parser has completed, or an error if its body may be only a part of a value.

    Any other body is JSON or MessagePack, whose decoder notices a missing end.
    """
    body = b"".join(parser.body)
    if (length := parser.headers.get(VALUE_LENGTH)) is not None:
        if length != str(len(body)):
            return lost_response_error(method, f"the response has {len(body)} of the value's {length} bytes")
    elif parser.may_be_cut_off and method == "GET" and "ETag" in parser.headers:  # Nothing states the length.
        return lost_response_error(method, "the connection broke, so the value in the response may be incomplete")
    return NodeResponse(parser.status, parser.headers, body, endpoint)


def _parse_size(text: str | bytes, base: int) -> int:
    if not 0 <= (size := int(text, base)) < _UNTIL_CLOSED // 4:
        raise ValueError("the HTTP response declares a negative or impossibly large length")
    return size
