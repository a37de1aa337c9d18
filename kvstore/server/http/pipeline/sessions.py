"""Applies the KV-Session header, which gives a client read-your-writes and monotonic reads.

A request sends the key versions that its client has seen. The response returns them together with the versions that
the request has read or written. kvstore/api/sessions.py defines the format.
"""

from __future__ import annotations

from msgspec.structs import replace

from kvstore.api.sessions import HEADER, SessionVersions
from kvstore.api.validation import invalid_parameter
from kvstore.server.http.parsing.parameters import parse_field
from kvstore.server.http.pipeline.context import RequestContext

NOTHING_SEEN = f"{HEADER}: {SessionVersions()}\r\n"
"""The header line for an estimate that a session of the Python client reads. Such a session sends only `at-least`, and
every release of it records the response's ETag unless the response has this header.
"""


def attach(context: RequestContext, key: bytes | None = None) -> None:
    """Parse the request's KV-Session header, if it has one, into `context.session`. Raises BadRequest.

    The header lists the key versions that the client has already seen. If `key` is given, the request then requires at
    least that version of the key. If the header cannot track the key, the request uses strong consistency instead.
    """
    text = context.request.headers.get(HEADER)
    if text is None:
        return
    session = context.session = parse_field(HEADER, SessionVersions, text)
    if key is not None:
        version = session.reserve(key)
        if version is None:
            context.upgrade_to_strong()
        context.params = replace(context.params, at_least=max(context.params.at_least, version or 0))


def reject(context: RequestContext) -> None:
    """Reject a listing or batch that has a KV-Session header, because they cannot guarantee read-your-writes."""
    if HEADER in context.request.headers:
        raise invalid_parameter(
            HEADER, "sessions work only for single keys and transactions; remove the header and use consistency=strong"
        )
