"""KV-Session: a request bears its session, and its answer the same with what it has added. See
kvstore/api/sessions.py."""

from __future__ import annotations

from msgspec.structs import replace

from kvstore.api.sessions import HEADER, SessionVersions
from kvstore.api.validation import invalid_parameter
from kvstore.server.http.pipeline.context import RequestContext


def attach(visit: RequestContext, key: bytes | None = None) -> None:
    """Takes up the request's session, if it has one, and chooses as that demands for the key. Raises BadRequest."""
    text = visit.request.headers.get(HEADER)
    choice = visit.params
    if text is None:
        return
    try:
        session = visit.session = SessionVersions(text)
    except ValueError as wrong:
        raise invalid_parameter(HEADER, str(wrong)) from None
    if key is not None:
        version = session.reserve(key)
        if version is None:
            choice = choice.at_strong_level(visit.service.view.topology.majority)
        visit.params = replace(choice, at_least=max(choice.at_least, version or 0))


def reject(visit: RequestContext) -> None:
    """For many keys at once, where to ignore it would break its promise. Raises BadRequest."""
    if HEADER in visit.request.headers:
        raise invalid_parameter(
            HEADER, "a session is for single keys and transactions; leave it out here, and ask at the strong level"
        )
