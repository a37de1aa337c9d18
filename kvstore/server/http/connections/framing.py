"""Finds where requests end in the raw bytes of a connection. aiohttp's parser does not report this."""

import re
from itertools import islice

from aiohttp import hdrs, web

BLANK_LINE = b"\r\n\r\n"
_BEFORE_METHOD = re.compile(rb"\r\n\r\n(?=[A-Z]{3,7} )")
SPLITS_MAX = 32
"""The most splits in one read, so that a body that looks like many requests costs little more than any other."""


def request_size(data: bytearray, request: web.BaseRequest) -> int | None:
    """Return the size in bytes, including the body, of the request at the start of `data`.

    Return None if the size is uncertain, for example because the body is chunked.
    """
    headers_end = data.find(BLANK_LINE)
    headers = request.headers
    if headers_end < 0 or data.count(b"\n", 0, headers_end) != len(headers) or hdrs.TRANSFER_ENCODING in headers:
        return None
    return headers_end + len(BLANK_LINE) + (request.content_length or 0)


def split_pipelined(data: bytes) -> list[bytes]:
    """Split bytes wherever a request may start after a blank line. A split inside a body does no harm.

    When aiohttp's parser fails, it also discards the valid requests that it got in the same call. A valid request can
    make it fail, because the trailer of a chunked body counts as a header of the next request.
    """
    ends = [match.end() for match in islice(_BEFORE_METHOD.finditer(data), SPLITS_MAX)]
    return [data[start:end] for start, end in zip([0, *ends], [*ends, len(data)], strict=True)]
