"""Parses the paths, parameters and bodies of requests as Consul does."""

import asyncio
import base64
import posixpath
import re
from typing import Any
from urllib.parse import quote, unquote

import msgspec
from aiohttp import web

from kvstore.tools.consul.errors import GatewayError
from kvstore.tools.consul.store.entries import UINT64_MAX

# Unlike Consul, the gateway rejects text after a JSON body, does not accept ";" between query parameters, and reports
# session ids in lower case. A caller may close its sending side after a request, except during a blocking query or
# over TLS.

BODY_BYTES_MAX = 512 << 10
"""Consul's limit for a value and for a transaction. OpenTofu splits a larger state into chunks of this size."""
BODY_TIMEOUT_S = 30.0
_UNIT_NS = {"ns": 1, "us": 10**3, "µs": 10**3, "ms": 10**6, "s": 10**9, "m": 60 * 10**9, "h": 3600 * 10**9}
_DURATION_PART = re.compile(r"([0-9]{1,19}(?:\.[0-9]{0,19})?|\.[0-9]{1,19})(ns|us|µs|ms|s|m|h)")


def request_path(request: web.Request) -> str:
    """Return the decoded path of a request. Like Consul, redirect /v1/kv and paths with empty or dot segments."""
    try:
        path = unquote(request.rel_url.raw_path, errors="strict")
        path.encode()
    except UnicodeError:
        raise GatewayError(400, "Invalid path: a key must be UTF-8.") from None
    if not path.isprintable():
        raise GatewayError(400, "Invalid path: it contains a character that is not printable.")
    cleaned = posixpath.normpath("/" + path.lstrip("/"))
    if cleaned == "/v1/kv" or (path.endswith("/") and cleaned != "/"):
        cleaned += "/"
    if cleaned != path:
        query = quote(request.rel_url.raw_query_string, safe="%&=+", errors="surrogateescape")
        location = quote(cleaned) + (f"?{query}" if query else "")
        raise GatewayError(301, "Moved permanently: use the path in the Location header.", {"Location": location})
    return path


def uint_parameter(request: web.Request, name: str) -> int:
    """Return a query parameter that is an unsigned 64-bit integer, or 0 if the parameter is absent."""
    text = request.query.get(name, "0")
    if not re.fullmatch("[0-9]{1,20}", text) or int(text) > UINT64_MAX:
        raise GatewayError(400, f"Invalid {name}: {text!a:.40} is not an integer from 0 to {UINT64_MAX}.")
    return int(text)


def refuse_conflicting(request: web.Request, *names: str) -> None:
    """Raise GatewayError if the request has more than one of these query parameters."""
    if len(given := [name for name in names if name in request.query]) > 1:
        raise GatewayError(400, f"Conflicting flags: {' and '.join(given)} cannot be combined.")


def duration_ns(name: str, text: str) -> int:
    """Parse a duration in Go's syntax, such as "1m30s" or "0.5s"."""
    unsigned = text[1:] if text.startswith(("+", "-")) else text
    total = sum(round(float(number) * _UNIT_NS[unit]) for number, unit in _DURATION_PART.findall(unsigned[:200]))
    if unsigned != "0" and (not 0 < len(unsigned) <= 200 or _DURATION_PART.sub("", unsigned) or total >= 1 << 63):
        raise GatewayError(400, f"Invalid {name}: {text!a:.40} is not a duration such as 30s or 1m30s.")
    return -total if text.startswith("-") else total


def session_id(text: str) -> str:
    """Return the id of a session in lower case. Raise GatewayError if Consul would not look it up.

    Consul accepts 36 characters that are pairs of hexadecimal digits once up to four hyphens are removed.
    """
    if not text:
        raise GatewayError(400, "Missing session")
    if not re.fullmatch("[0-9a-fA-F-]{36}", text) or text.count("-") not in (0, 2, 4):
        example = "adf4238a-882b-9ddc-4a9d-5b6758e4159e"
        raise GatewayError(500, f"invalid session {text!a:.60}: a session id must be a UUID such as {example}.")
    return text.lower()


async def read_body(request: web.Request) -> bytes:
    """Return the request's body. The error for a large body says "too large", which OpenTofu looks for."""
    body = bytearray()
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            while (size := max(len(body), request.content_length or 0)) <= BODY_BYTES_MAX:
                if not (chunk := await request.content.readany()):
                    return bytes(body)
                body += chunk
    except TimeoutError:
        raise GatewayError(408, "Timeout: the request body did not arrive in time. Nothing was written.") from None
    except web.RequestPayloadError as error:
        raise GatewayError(400, f"Invalid request body: {error}") from None
    raise GatewayError(413, f"Request body({size} bytes) too large, max size: {BODY_BYTES_MAX} bytes.")


def decode_json[Decoded](body: bytes, type: type[Decoded]) -> Decoded:
    """Decode JSON as Go does: field names are not case-sensitive, and a null field counts as absent."""
    try:
        return msgspec.convert(_normalize_fields(msgspec.json.decode(body)), type)
    except (ValueError, RecursionError, msgspec.MsgspecError) as error:
        raise GatewayError(400, f"Failed to parse body: {error}") from None


def json_bytes(value: str | list[int]) -> bytes:
    """Decode a binary JSON value as Go does. It is either Base64, which may have line breaks, or a list of bytes."""
    if isinstance(value, list):
        return bytes(value)
    try:
        return base64.b64decode(value.replace("\r", "").replace("\n", ""), validate=True)
    except ValueError as error:
        raise GatewayError(400, f"Failed to parse body: a Value is not valid Base64: {error}") from None


def _normalize_fields(data: Any) -> Any:
    if isinstance(data, dict):
        return {name.lower(): _normalize_fields(value) for name, value in data.items() if value is not None}
    return [_normalize_fields(item) for item in data] if isinstance(data, list) else data
