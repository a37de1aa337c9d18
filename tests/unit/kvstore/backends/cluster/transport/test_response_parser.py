"""Tests that an HTTP response is parsed the same way wherever the network splits it."""

import pytest

from kvstore.backends.cluster.transport.response_parser import ResponseParser

OK = b"HTTP/1.1 200 OK\r\nETag:  x \r\n"


@pytest.mark.parametrize(
    "response",
    [
        OK + b"Content-Length: 6\r\n\r\n\r\nab\r\n",
        b"HTTP/1.1 100 Continue\r\n\r\n" + OK + b"content-length: 6\r\n\r\n\r\nab\r\n",
        OK + b"Transfer-Encoding: chunked\r\n\r\n3\r\n\r\na\r\n3;x=y\r\nb\r\n\r\n0\r\n\r\n",
        OK + b"Transfer-Encoding: chunked\r\n\r\n6\r\n\r\nab\r\n\r\n0\r\nTrailer: x\r\n\r\n",
    ],
)
def test_response_is_complete_exactly_at_its_last_byte(response: bytes) -> None:
    for size in range(1, len(response) + 1):
        parser = ResponseParser()
        for start in range(0, len(response), size):
            assert not parser.is_complete
            parser.feed(response[start : start + size])
        assert (parser.is_complete, parser.is_reusable, parser.status) == (True, True, 200)
        assert (parser.headers["etag"], b"".join(parser.body)) == ("x", b"\r\nab\r\n")


@pytest.mark.parametrize(("length", "is_complete"), [(b"", True), (b"Content-Length: 9\r\n", False)])
def test_closed_connection_completes_only_a_body_without_a_length(length: bytes, is_complete: bool) -> None:
    parser = ResponseParser()
    parser.feed(OK + length + b"\r\nbody")
    parser.feed_eof()
    assert parser.is_complete is is_complete


@pytest.mark.parametrize("data", [b"SSH-2.0\r\n\r\n", OK + b"Content-Length: -1\r\n\r\n", b"x" * 70_000], ids=len)
def test_invalid_response_is_rejected(data: bytes) -> None:
    with pytest.raises(ValueError):  # noqa: PT011
        ResponseParser().feed(data)
