"""Reads request bodies, within limits on their size, their total memory and the time that they take to arrive."""

import asyncio
import io
import math
from collections.abc import Callable

from aiohttp import hdrs
from aiohttp.web import BaseRequest

from kvstore.api.limits import BATCH_BYTES_MAX
from kvstore.server.http.responses.problems import Problem, overloaded
from kvstore.server.http.responses.response import CONTINUE

TINY_BYTES = 256
"""A body of at most this size always fits, so that a flood of large values cannot make a renewal fail."""
SMALL_BYTES = 64 << 10
"""A request body up to this size is cheap, so it is exempt from the limit that an overloaded node puts on body bytes.
"""


class BodyReader:
    """Reads request bodies and tracks the memory that they use. A body stays counted until its request ends."""

    def __init__(self, bytes_max: int, timeout_s: float, bytes_limit: Callable[[], float] = lambda: math.inf) -> None:
        """Create the body reader of a node.

        Args:
            bytes_max: The fixed limit on all bodies in memory together.
            timeout_s: The time in which one body must arrive completely.
            bytes_limit: Returns admission control's current limit on all bodies together. It rejects only large bodies.
        """
        self._bytes_max = bytes_max
        self._timeout_s = timeout_s
        self._bytes_limit = bytes_limit
        self.bytes_in_flight = 0
        self.bytes_expected = 0
        """The announced size of the bodies that are still arriving.

        These bytes do not count against `bytes_max`, so a client that never sends its body cannot use up that limit.
        """
        self.rejected = 0

    async def read(self, request: BaseRequest, limit: int) -> bytes:
        """Return the whole request body, which may have at most `limit` bytes.

        Raises Problem with the code too-large, slow-body or overloaded.
        """
        # A body that can never fit in memory gets `too-large`. With `overloaded`, the client would retry forever.
        limit = min(limit, max(self._bytes_max, BATCH_BYTES_MAX))
        if request.content.is_eof() and hdrs.EXPECT not in request.headers:
            if request.content.total_bytes > limit:  # The body stays unread, so that a replay can still read it.
                raise _too_large(limit)
            body = request.content.read_nowait()
            self.account_for(body, limit)
            return body
        return await self._read_incrementally(request, limit)

    def account_for(self, body: bytes, limit: int) -> int:
        """Count a body that has already arrived against the node's memory limit for bodies, and return its size.

        Raises a Problem with the code `too-large` or `overloaded`.
        """
        size = len(body)
        if size > limit:
            raise _too_large(limit)
        self._require_capacity(size, size, is_large=size > SMALL_BYTES)
        self.bytes_in_flight += size
        return size

    async def _read_incrementally(self, request: BaseRequest, limit: int) -> bytes:
        declared = request.content_length
        if declared is not None and declared > limit:
            raise _too_large(limit)
        expected = min(limit, BATCH_BYTES_MAX) if declared is None else declared
        self._require_capacity(expected, expected, is_large=expected > SMALL_BYTES)
        self.bytes_expected += expected
        try:
            _send_continue(request)
            async with asyncio.timeout(self._timeout_s):
                body = await self._collect(request, limit)
        except TimeoutError:
            raise Problem(
                "slow-body",
                f"Timeout: the request body did not arrive within {self._timeout_s:g} s. Nothing was done. "
                "Send the request again.",
                close=True,
            ) from None
        except RuntimeError as error:  # aiohttp raises this if the client disconnected before the read began.
            if request.transport is not None:
                raise
            raise ConnectionResetError("The client has disconnected.") from error
        finally:
            self.bytes_expected -= expected
        return body

    async def _collect(self, request: BaseRequest, limit: int) -> bytes:
        body = io.BytesIO()  # Joining a list of pieces would need twice the memory.
        size = 0
        try:
            while piece := await request.content.readany():
                size += len(piece)
                if size > limit:
                    raise _too_large(limit)
                self._require_capacity(len(piece), size, is_large=False)
                self.bytes_in_flight += len(piece)
                body.write(piece)
        except BaseException:
            self.bytes_in_flight -= body.tell()
            raise
        return body.getvalue()

    def _require_capacity(self, size: int, body_size: int, is_large: bool) -> None:
        """Raise a 503 error unless `size` more bytes fit. They belong to a body that has at least `body_size`."""
        if body_size <= TINY_BYTES:
            return
        total = self.bytes_in_flight + size
        if total > self._bytes_max or (is_large and total + self.bytes_expected > self._bytes_limit()):
            self.rejected += 1
            raise overloaded(
                f"Overloaded: this node already holds {self.bytes_in_flight:,} bytes of request bodies. "
                "Nothing was done. Try again later."
            )


def _send_continue(request: BaseRequest) -> None:
    """Send `100 Continue` if the client has sent `Expect: 100-continue` and is waiting to send its body."""
    is_expected = hdrs.EXPECT in request.headers and request.version.minor > 0
    if is_expected and request.transport is not None and not request.content.is_eof():
        request.transport.write(CONTINUE)


def _too_large(limit: int) -> Problem:
    detail = f"Request too large: the value or request body exceeds the limit of {limit:,} bytes. Nothing was done."
    return Problem("too-large", detail, limit=limit, close=True)
