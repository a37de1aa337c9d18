"""Responds to a client that closes its sending side after its last request, as socat and `nc -N` do.

Such a client still waits for its responses (RFC 9112, section 9.6), but aiohttp would close the connection at once.
"""

import asyncio

from aiohttp import web

FIRST_CHECK_S = 0.002
CHECK_S_MAX = 0.5
"""A half-closed connection is checked at intervals that double up to this one, so other requests need no hook."""


class HalfCloseHandler(web.RequestHandler):
    """Keeps a half-closed connection open until every complete request on it has its response."""

    has_input_ended = False

    def eof_received(self) -> bool:  # type: ignore[override]
        """Return True, which tells the transport to leave the closing to this protocol."""
        if not self.has_input_ended:
            self.has_input_ended = True
            self.close_when_finished(FIRST_CHECK_S)
        return True

    def close_when_finished(self, check_s: float) -> None:
        if self.transport is None:
            return
        if self.owes_response():
            asyncio.get_running_loop().call_later(check_s, self.close_when_finished, min(2 * check_s, CHECK_S_MAX))
        else:
            self.transport.close()

    def owes_response(self) -> bool:
        """Return False if aiohttp waits for a request, or for the rest of a body, which can never arrive."""
        if (request := self._current_request) is not None:
            return request.content.is_eof() or self._reading_paused  # A paused parser may hold the rest of the body.
        return self._waiter is None or self._waiter.done()
