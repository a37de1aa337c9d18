"""Creates the aiohttp application and its runner for each tool that serves HTTP."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import cast

from aiohttp import hdrs, web

from kvstore.api.connections.half_close import HalfCloseHandler
from kvstore.api.headers.keep_alive import must_close_after


def create_application() -> web.Application:
    """Return an application that closes a connection after any request that could change the next one."""
    application = web.Application()
    # Unlike a middleware, this signal also covers streamed responses and the rejection of an Expect header.
    application.on_response_prepare.append(_close_if_necessary)
    return application


async def _close_if_necessary(request: web.Request, response: web.StreamResponse) -> None:
    if must_close_after(request):
        response.force_close()
        response.headers[hdrs.CONNECTION] = "close"  # aiohttp has chosen its own headers before it sends the signal.


class ApplicationRunner(web.AppRunner):
    """Runs an application, and responds also to a client that has closed its sending side."""

    async def _make_server(self) -> web.Server:
        server = await super()._make_server()
        return _Server(
            server.request_handler,
            request_factory=server.request_factory,
            handler_cancellation=server.handler_cancellation,
            **server._kwargs,  # noqa: SLF001 - aiohttp has no option for the class of its connections
        )


class _Server(web.Server):
    def __call__(self) -> _Connection:
        return _Connection(self, loop=asyncio.get_running_loop(), **self._kwargs)


class _Connection(HalfCloseHandler):
    is_waiting = False

    def eof_received(self) -> bool:  # type: ignore[override]
        """Let the transport close during a long wait, and with TLS, where asyncio cannot keep one direction open."""
        return not self.is_waiting and self.ssl_context is None and super().eof_received()

    def owes_response(self) -> bool:
        return not self.is_waiting and super().owes_response()


@contextmanager
def long_wait(request: web.Request) -> Iterator[None]:
    """Treat a client that closes its sending side as gone, because a disconnect looks the same and must end a wait."""
    connection = cast(_Connection, request.protocol)
    connection.is_waiting = True
    try:
        yield
    finally:
        connection.is_waiting = False
