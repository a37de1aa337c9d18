"""Creates the aiohttp application for each tool that serves HTTP."""

from __future__ import annotations

from aiohttp import hdrs, web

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
