"""Applies the KV-Session header, which gives a client read-your-writes and monotonic reads.

A request sends the key versions that its client has seen. The response returns them together with the versions that
the request has read or written. cluster/commands/sessions.py has the rules for writes.
"""

import hmac
from collections.abc import Iterable

from aiohttp import hdrs
from msgspec.structs import replace

from kvstore.api.headers.sessions import HEADER
from kvstore.cluster.commands.command import Refused
from kvstore.cluster.link.handshake import normalize_secret
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.sessions import SessionVersions
from kvstore.server.http.access.authorization import secret_from_authorization
from kvstore.server.http.parsing.parameters import parse_field
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.failures import failure_problem


def attach(context: RequestContext) -> SessionVersions | None:
    """Parse the request's KV-Session header into `context.session`, and return that. Raises BadRequest."""
    if context.session is None and (text := context.request.headers.get(HEADER)) is not None:
        context.session = parse_field(HEADER, SessionVersions, text)
        context.session.use_encryption_key(_encryption_key(context))
    return context.session


def _encryption_key(context: RequestContext) -> bytes:
    """Return the key that encrypts the names in the request's session. Every node derives it without asking a peer.

    It depends on the request's token, because the client may ask for it, and a browser's user may have a token too.
    The cluster id alone would not do: it can be guessed, and `GET /livez` shows it.
    """
    service, topology = context.service, context.service.view.topology
    if service.access is not None:
        secret = secret_from_authorization(context.request.headers.get(hdrs.AUTHORIZATION, "")).encode()
    elif len(topology.members) == 1:  # A single node has no cluster secret by default, but a random incarnation.
        secret = "".join(member.incarnation or "" for member in service.view.members).encode()
    else:
        secret = normalize_secret(service.cluster_secret)
    return hmac.digest(secret, f"session names {topology.cluster_id}".encode(), "sha256")


async def require_seen(context: RequestContext, key: bytes) -> None:
    """Make a get come after everything that its session has seen of the key. Raises KvstoreError.

    If the session cannot track the key, the request uses strong consistency instead.
    """
    if (session := attach(context)) is None:
        return
    if session.reserve(key) is None:
        context.upgrade_to_strong()
    await follow_changes(context, session, [key])
    context.params = replace(context.params, at_least=max(context.params.at_least, session.version_of(key)))


async def follow_changes(context: RequestContext, session: SessionVersions, keys: Iterable[bytes]) -> None:
    """Make a read wait until the session's weak changes of these keys are delivered. Raises Problem."""
    params, wait = context.params, context.service.cluster.pipeline.sessions.wait_for_changes
    try:
        left_s = await wait(
            session, keys, params.timeout_s, context.exclude_from_latency, params.level is not Level.STRONG
        )
    except Refused as refused:
        raise failure_problem(refused.outcome, "read") from None
    context.params = replace(params, timeout_s=left_s)


def estimate_header(key: bytes, change_version: int) -> str:
    """Return the header line for an estimate that a session of the Python client reads.

    Such a session sends only `at-least`, and every release of it records the response's ETag unless the response has
    this header.
    """
    seen = SessionVersions()
    if change_version:
        seen.record_change(key, change_version)
    return f"{HEADER}: {seen}\r\n"
