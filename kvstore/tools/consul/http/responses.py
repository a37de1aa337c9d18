"""Formats results and errors as Consul's responses."""

import base64
from typing import Any

import orjson
from aiohttp import web

from kvstore.api.headers.rate_limits import is_rate_limited
from kvstore.errors import BadRequest, KvstoreError, NotAllowed, OutcomeUnknown, QuotaExceeded, TooLarge
from kvstore.tools.consul.errors import GatewayError
from kvstore.tools.consul.store.entries import KeyEntry

JSON = "application/json"
TEXT = "text/plain; charset=utf-8"
_SAFE_IN_BROWSERS = {"X-Content-Type-Options": "nosniff", "Content-Security-Policy": "sandbox"}


def response(body: bytes, content_type: str, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    """Return a response that a browser never runs as a page. As in Consul, an empty body has no content type."""
    type_header = {"Content-Type": content_type} if body else {}
    return web.Response(body=body, status=status, headers={**type_header, **_SAFE_IN_BROWSERS, **(headers or {})})


def encode_json(data: Any, is_pretty: bool) -> bytes:
    """Encode a response body, with indentation if the caller has sent the `pretty` parameter."""
    return orjson.dumps(data, option=orjson.OPT_INDENT_2 | orjson.OPT_APPEND_NEWLINE if is_pretty else 0)


def json_response(
    request: web.Request, data: Any, status: int = 200, headers: dict[str, str] | None = None
) -> web.Response:
    return response(encode_json(data, "pretty" in request.query), JSON, status, headers)


def entry_json(entry: KeyEntry) -> dict[str, Any]:
    """Return the JSON object of a key. Consul shows an empty value as null, and omits an empty session."""
    return {
        "LockIndex": entry.lock_index,
        "Key": entry.key,
        "Flags": entry.flags,
        "Value": base64.b64encode(entry.value).decode() or None,
        **({"Session": entry.session} if entry.session else {}),
        "CreateIndex": entry.create_index,
        "ModifyIndex": entry.modify_index,
    }


def error_response(error: GatewayError | KvstoreError) -> web.Response:
    """Return the response for an error. Temporary failures get status 500, the only one that Go clients retry."""
    headers = None
    match error:
        case GatewayError():
            status, text, headers = error.status, str(error), error.headers
        case NotAllowed():
            status, text = 403, f"Permission denied: kvstore rejected the gateway's access token. {error}"
        case TooLarge():
            status, text = 413, f"Request too large for kvstore. {error}"
        case QuotaExceeded():
            status, text = 413, str(error)
        case BadRequest():
            status, text = 400, str(error)
        case OutcomeUnknown():
            status, text = 500, "Outcome unknown: kvstore did not confirm the write, which may still be applied."
        case _ if is_rate_limited(error):
            status, text = 500, str(error)
        case _:
            status, text = 500, f"kvstore is unavailable. {error}"
    return response(text.encode(errors="backslashreplace"), TEXT, status, headers)
