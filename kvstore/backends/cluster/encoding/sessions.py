"""A request within a session says what it must not fall behind, and its answer is noted. See
kvstore/api/sessions.py."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from kvstore.api.paths import KEYS
from kvstore.api.sessions import HEADER, SessionVersions
from kvstore.backends.cluster.nodes import Request
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.errors import ConditionFailed, KvstoreError
from kvstore.storage.ballot import parse_version, version_text


def with_session(session: SessionVersions, request: Request, keys: Sequence[str]) -> Request:
    """With the version of its key. With the whole session where the node has more to do: to note the keys of an edit
    or a transaction, or to make a request strong for whose key there is no room."""
    versions = [session.reserve(key.encode()) for key in keys]
    if not request.path.startswith(KEYS) or versions[0] is None:
        return replace(request, headers={**request.headers, HEADER: str(session)})
    at_least = max(version_text(versions[0]), request.query.get("at-least", ""))
    return replace(request, query={**request.query, "at-least": at_least})


def note_response(session: SessionVersions, keys: Sequence[str], response: NodeResponse) -> None:
    """Raises what a reader does."""
    if HEADER in response.headers:
        session.merge(SessionVersions(response.headers[HEADER]))
    else:
        version = response.headers.get("ETag") or response.json()["version"]  # a deletion has no ETag
        session.record(keys[0].encode(), parse_version(version.strip('"')))


def note_error(session: SessionVersions, keys: Sequence[str], error: KvstoreError) -> None:
    """A failed condition shows a version, and so does a key that was found deleted."""
    if (isinstance(error, ConditionFailed) or error.code == "not-found") and (version := error.fields.get("version")):
        session.record(error.fields.get("key", keys[0]).encode(), parse_version(version))
