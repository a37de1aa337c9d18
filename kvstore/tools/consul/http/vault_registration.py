"""Accepts and discards the service registration that Vault sends by default.

Vault registers itself whenever it stores its data in Consul, and logs a warning every second until that succeeds. Any
other registration still gets status 501, as does every lookup, so no program can mistake this for service discovery.
"""

import functools
import logging
import re

import msgspec
from aiohttp import web

from kvstore.tools.consul.http import parsing, responses, unsupported

ROUTES = (
    "/v1/agent/service/register",
    "/v1/agent/service/deregister/",
    "/v1/agent/check/register",
    "/v1/agent/check/pass/",
    "/v1/agent/check/fail/",
)
_VAULT_ID = re.compile(r"vault:.+:-?[0-9]+(:vault-sealed-check)?")
"""The id of Vault's service or check. A user who has changed the service name wants discovery, and gets the error."""
log = logging.getLogger("kvstore.consul")


class _Registration(msgspec.Struct):
    id: str = ""


async def discard(request: web.Request, id_in_path: str) -> web.Response:
    body = await parsing.read_body(request)
    if not _VAULT_ID.fullmatch(id_in_path or parsing.decode_json(body or b"{}", _Registration).id):
        raise unsupported.unknown_route(request.path)
    _warn_once()
    return responses.response(b"", responses.TEXT)


@functools.cache
def _warn_once() -> None:
    log.warning(
        "ignoring Vault's service registration, because the gateway has no service discovery. "
        'To turn the registration off, set disable_registration = "true" in the storage block of Vault'
    )
