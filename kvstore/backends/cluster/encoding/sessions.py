"""Implements read-your-writes sessions for HTTP requests to a cluster.

Each request in a session tells the node the oldest version of the key that the node may return. The version in each
response is then recorded in the session. cluster/model/sessions.py defines the session's state.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from kvstore.api.headers.sessions import HEADER, KEY_HEADER
from kvstore.api.paths import KEYS
from kvstore.backends.cluster.encoding.responses import ResponseDecoder
from kvstore.backends.cluster.node_request import Request
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.backends.store import CallOptions
from kvstore.cluster.model.sessions import SessionVersions
from kvstore.errors import ConditionFailed, KvstoreError
from kvstore.storage.ballot import parse_version, version_text
from kvstore.values import Count

_ENCRYPTION_KEY = re.compile("[0-9a-f]{64}")


def with_session(session: SessionVersions, request: Request, keys: Sequence[str]) -> Request:
    """Return the request with the minimum key versions that a read-your-writes session requires.

    A plain get, put or delete carries only the minimum version of its own key. The whole session state is sent in five
    cases. For an atomic operation or a transaction, the node adds the new versions to the session. For a condition or a
    fencing token, it adds the version that makes the request fail. If the session is too full to track the key, the
    node upgrades the request to strong consistency. If a weak change of the key may still be waiting, the node orders
    the request after it. And until the session has the encryption key of its names, the request asks for that key.
    """
    versions = [session.reserve(key.encode()) for key in keys]
    if request.change_id is not None:
        session.reserve_change(keys[0].encode())
    is_atomic = request.method == "PATCH" or not request.path.startswith(KEYS)
    if is_atomic or versions[0] is None or session.waiting_change(keys[0].encode()):
        return with_state(session, request)
    at_least = max(version_text(versions[0]), request.query.get("at-least", ""))
    request = replace(request, query={**request.query, "at-least": at_least})
    may_conflict = "If-Match" in request.headers or "KV-Fence" in request.headers
    return request if session.encryption_key and not may_conflict else with_state(session, request)


def with_state(session: SessionVersions, request: Request) -> Request:
    headers = {**request.headers, HEADER: str(session), KEY_HEADER: "?"}
    return replace(request, headers=headers, on_error_response=partial(_merge_error_response, session))


def _merge_error_response(session: SessionVersions, response: NodeResponse) -> None:
    with suppress(KeyError, ValueError):  # The error may come from a proxy.
        _merge_response(session, response)


def _take_encryption_key(session: SessionVersions, response: NodeResponse) -> None:
    if _ENCRYPTION_KEY.fullmatch(text := response.headers.get(KEY_HEADER, "")):
        session.use_encryption_key(bytes.fromhex(text))


def _merge_response(session: SessionVersions, response: NodeResponse) -> None:
    returned = SessionVersions(response.headers[HEADER])
    _take_encryption_key(returned, response)
    _take_encryption_key(session, response)
    session.merge(returned)


def merging[Result](session: SessionVersions, decoder: ResponseDecoder[Result]) -> ResponseDecoder[Result]:
    """Return a decoder that first adds the state in the response to the session."""

    def merge_and_decode(response: NodeResponse) -> Result:
        _merge_response(session, response)
        return decoder(response)

    return merge_and_decode


def following_change(options: CallOptions, key: str) -> CallOptions:
    """Turn an `at_least` that is the provisional version of a weak change into a session that has made that change."""
    session = options.session
    if session is None or not session.reserve_change(key.encode()):
        session = SessionVersions()
        if options.session is not None:  # It has no room for the change, and a strong read satisfies it.
            is_within_majority = options.r in ("one", 1, 2)  # The strong level may refuse these as too small.
            # The client does not know how many replicas certainly include a majority of the node's site.
            r: Count | None = "all" if options.r == "local" else None if is_within_majority else options.r
            options = replace(options, consistency="strong", r=r, max_staleness_s=None)
    session.record_change(key.encode(), parse_version(options.at_least or ""))
    return replace(options, session=session, at_least=None)


def note_response(session: SessionVersions, keys: Sequence[str], response: NodeResponse) -> None:
    """Record the key versions from a successful response in the client's read-your-writes session.

    A malformed response raises the same errors as a response decoder (see responses.decode_response).
    """
    if HEADER in response.headers:
        _merge_response(session, response)
        for key in keys:  # The header of an estimate has no names.
            if session.version_of(key.encode()) or session.waiting_change(key.encode()):
                session.note_name(key.encode())
    else:
        version = response.headers.get("ETag") or response.json()["version"]  # A delete has no ETag.
        session.record(keys[0].encode(), parse_version(version.strip('"')))


def note_error(session: SessionVersions, keys: Sequence[str], error: KvstoreError) -> None:
    """Record the version in a failed-condition or not-found error, which a request with only `at-least` can get."""
    if (isinstance(error, ConditionFailed) or error.code == "not-found") and (version := error.fields.get("version")):
        session.record(error.fields.get("key", keys[0]).encode(), parse_version(version))
