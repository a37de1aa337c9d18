"""Checks the Accept, Content-Type and Content-Encoding headers of a request."""

from functools import lru_cache

from aiohttp import hdrs

from kvstore.api.limits import DEFAULT_CONTENT_TYPE
from kvstore.api.rules import validation
from kvstore.server.http.request_types import Headers
from kvstore.server.http.responses.problems import Problem

CACHED_CHARACTERS_MAX = 512
"""A longer Accept header is not cached, because the repeated headers of one request can add up to 0.5 MB."""


def require_acceptable(headers: Headers, media_type: str) -> None:
    """Raise a 406 error if the request's Accept header excludes the media type of the response."""
    accept = headers.get(hdrs.ACCEPT)
    if accept is None or accept == "*/*":
        return
    accept = ",".join(headers.getall(hdrs.ACCEPT))
    if not accepts(accept, media_type):
        detail = f"Not acceptable: the response has the type {media_type}, which the Accept header excludes."
        raise Problem("not-acceptable", detail)


def asks_for(headers: Headers, media_type: str) -> bool:
    """Return whether the request's Accept header names and allows the media type. A wildcard does not name it."""
    accept = ",".join(headers.getall(hdrs.ACCEPT)) if hdrs.ACCEPT in headers else ""
    return media_type in accept.lower() and accepts(accept, media_type)


def has_accept_parameter(headers: Headers, media_type: str, parameter: str) -> bool:
    """Return whether the request's Accept header names the media type with a parameter, given as "name=value"."""
    parts = ",".join(headers.getall(hdrs.ACCEPT)).lower().split(",") if hdrs.ACCEPT in headers else []
    ranges = ([piece.strip() for piece in part.split(";")] for part in parts)
    return any(name == media_type and parameter in parameters for name, *parameters in ranges)


def accepts(accept: str, media_type: str) -> bool:
    """Return whether an Accept header allows the media type. The most specific range decides (RFC 9110, 12.5.1)."""
    return (_cached_accepts if len(accept) <= CACHED_CHARACTERS_MAX else _accepts)(accept, media_type)


def _accepts(accept: str, media_type: str) -> bool:
    exact = media_type.partition(";")[0].strip().lower()
    ranges = (exact, exact.partition("/")[0] + "/*", "*/*")
    is_allowed: dict[str, bool] = {}
    for part in accept.lower().split(","):
        name, *parameters = (piece.strip() for piece in part.split(";"))
        is_allowed.setdefault(name, not any(_is_zero_weight(parameter) for parameter in parameters))
    return next((is_allowed[name] for name in ranges if name in is_allowed), False)


_cached_accepts = lru_cache(1_024)(_accepts)


def _is_zero_weight(parameter: str) -> bool:
    name, _, weight = parameter.partition("=")
    return name.strip() == "q" and weight.strip().rstrip("0") in ("0.", ".", "")


def content_type_to_store(headers: Headers) -> str:
    """Return the content type to store with the request's value. Raises a KvstoreError if the headers are invalid."""
    reject_content_encoding(headers)
    return validation.content_type(headers.get(hdrs.CONTENT_TYPE) or DEFAULT_CONTENT_TYPE)


def reject_content_encoding(headers: Headers) -> None:
    """Raise a 415 error if the request body is compressed or otherwise encoded.

    Values are stored exactly as they arrive, so a later read would return encoded bytes without declaring the encoding.
    """
    if hdrs.CONTENT_ENCODING not in headers:
        return
    codings = ",".join(headers.getall(hdrs.CONTENT_ENCODING))
    if any(coding.strip().lower() not in ("", "identity") for coding in codings.split(",")):
        raise Problem(
            "unsupported-media-type",
            f"Unsupported Content-Encoding {codings!a:.40}. Send the body unencoded, or name its format in "
            "Content-Type instead.",
            headers="Accept-Encoding: identity\r\n",
        )


def require_json(headers: Headers) -> None:
    """Raise a 415 error unless the request's Content-Type is JSON.

    This prevents cross-site request forgery: any web page can send a form or plain text, but JSON needs a preflight.
    """
    content_type = headers.get(hdrs.CONTENT_TYPE, "")
    if not _is_json(content_type):
        detail = f"Unsupported media type {content_type!a:.80}. This route needs Content-Type: application/json."
        raise Problem("unsupported-media-type", detail)


def require_patch_type(headers: Headers, media_type: str) -> None:
    """Raise a 415 error unless a patch is declared as this type or as plain JSON (RFC 5789, section 2.2)."""
    reject_content_encoding(headers)
    content_type = headers.get(hdrs.CONTENT_TYPE, "")
    if not (_is_json(content_type, media_type) or _is_json(content_type)):
        detail = f"Unsupported media type {content_type!a:.80}. A patch needs Content-Type: {media_type}."
        raise Problem("unsupported-media-type", detail, headers=f"Accept-Patch: {media_type}\r\n")


@lru_cache(64)
def _is_json(content_type: str, media_type: str = "application/json") -> bool:
    name, *parameters = (piece.strip() for piece in content_type.lower().split(";"))
    charsets = [parameter for parameter in parameters if parameter.startswith("charset=")]
    return name == media_type and all(charset.replace('"', "") == "charset=utf-8" for charset in charsets)
