"""Decides when a server must close an HTTP connection, so that one request cannot change the next.

A proxy sends the requests of different clients over one connection, so the next request may be another user's.
"""

from aiohttp import hdrs, web


def must_close_after(request: web.BaseRequest, *, may_be_pipelined: bool = True) -> bool:
    """Return whether the response to a request must be the last one on its connection. That is so in three cases:

    - The body has not arrived in full, so the server cannot tell its rest from the next request.
    - The body is chunked. aiohttp's C parser adds the last trailer field to the headers of the next request, and does
      not report whether there was a trailer.
    - The request asks for an upgrade. The C parser drops the bytes that arrive together with the end of such a request.
      Pass `may_be_pipelined=False` if it is certain that there were none.
    """
    headers = request.headers
    if not request.content.is_eof() or hdrs.TRANSFER_ENCODING in headers:
        return True
    return may_be_pipelined and hdrs.UPGRADE in headers
