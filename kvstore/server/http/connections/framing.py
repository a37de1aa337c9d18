"""Finds where a request that aiohttp has parsed ends in the raw bytes. aiohttp's parser does not report this."""

from __future__ import annotations

import re

from aiohttp import hdrs, web

BLANK_LINE = b"\r\n\r\n"
_CHUNK_SIZE_LINE = re.compile(rb"([0-9A-Fa-f]{1,8})\r\n")


def request_size(data: bytes, request: web.BaseRequest) -> int | None:
    """Return the size in bytes, including the body, of the request at the start of `data`.

    Return None if the size is uncertain, for example because a chunked body is incomplete or has chunk extensions.
    """
    headers_end = data.find(BLANK_LINE)
    headers = request.headers
    if headers_end < 0 or data.count(b"\n", 0, headers_end) != len(headers):
        return None
    position = headers_end + len(BLANK_LINE)
    if hdrs.TRANSFER_ENCODING not in headers:
        length = request.content_length or 0
        return None if length and hdrs.UPGRADE in headers else position + length
    while (chunk := _CHUNK_SIZE_LINE.match(data, position)) is not None:
        position = chunk.end() + int(chunk[1], 16) + 2
        if data[position - 2 : position] != b"\r\n":
            return None
        if position == chunk.end() + 2:
            return position
    return None
