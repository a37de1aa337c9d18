"""Applies the KV-Session header, which gives a client read-your-writes and monotonic reads.

A request sends the key versions that its client has seen. The response returns them together with the versions that
the request has read or written. kvstore/api/headers/sessions.py defines the format.
"""

import hmac
from collections.abc import Iterable
from functools import partial
from time import monotonic
from typing import Any

import msgspec
from aiohttp import hdrs
from msgspec.structs import replace

from kvstore.api.headers.sessions import HEADER, SessionVersions
from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.link.handshake import normalize_secret
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import InvalidValue
from kvstore.cluster.model.requests import Conflict, ReadOk, ReadRequest, ReplicasUnavailable
from kvstore.cluster.runtime.tasks import await_callback
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.server.http.access.authorization import secret_from_authorization
from kvstore.server.http.parsing.parameters import parse_field
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.pipeline.service import HttpService
from kvstore.server.http.responses.failures import failure_problem
from kvstore.server.http.responses.problems import Problem
from kvstore.server.member.cluster_operations import OnOutcome
from kvstore.storage.ballot import parse_version

READS_AT_ONCE = 32
"""The limit on one request's concurrent reads of its session's keys, each of which fetches a value."""
DELIVERY_SHARE = 0.7
"""The fraction of its timeout that a request waits for a weak change of its session. It needs the rest for itself."""
TOMBSTONE_READ_S_MIN = 0.5
"""The read after a failed condition gets this long even if the write has used up the request's timeout."""
_STATUSES_WITH_STATE = (200, 404, 409, 412)
"""A result with one of these statuses shows a version of its key, or that the key is absent."""


class _RecordedResult(msgspec.Struct):
    status: int
    key: str = ""
    version: str | None = None
    content_type: str | None = None
    """Only the result of a get has it."""
    estimate: int = 0


class _RecordedBatch(msgspec.Struct):
    results: list[_RecordedResult] = []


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


async def require_seen(context: RequestContext, key: bytes, *, is_read: bool) -> None:
    """Make a get, put or delete come after everything that its session has seen of the key. Raises KvstoreError.

    If the session cannot track the key, the request uses strong consistency instead.
    """
    if (session := attach(context)) is None:
        return
    if session.reserve(key) is None:
        context.upgrade_to_strong()
    uses_outbox = (is_read or context.request.method == "DELETE") and context.params.level is not Level.STRONG
    await follow_changes(context, [key], "read" if is_read else "written", uses_outbox=uses_outbox)
    context.params = replace(context.params, at_least=max(context.params.at_least, session.reserve(key) or 0))


async def follow_changes(
    context: RequestContext, keys: Iterable[bytes], verb: str = "written", *, uses_outbox: bool = False
) -> None:
    """Wait until the session's weak increments and appends of these keys are delivered. Raises KvstoreError.

    A request that `uses_outbox` comes after the changes in this node's outbox anyway, so it does not wait for those.
    """
    if (session := attach(context)) is None:
        return
    deliveries, timeout_s, began_s = context.service.cluster.deliveries, context.params.timeout_s, monotonic()
    changes = {
        key: change
        for key in keys
        if (change := session.waiting_change(key)) and not (uses_outbox and deliveries.is_waiting_here(key, change))
    }
    if not changes:
        return

    async def follow(key: bytes) -> None:
        version = await deliveries.wait(key, changes[key], timeout_s * DELIVERY_SHARE - (monotonic() - began_s))
        if not isinstance(version, int):
            raise failure_problem(version, verb)
        session.record(key, version)
        session.record_change(key, changes[key], is_delivered=True)

    context.exclude_from_latency()
    await for_each_concurrently(changes, follow, min(len(changes), READS_AT_ONCE))
    left_s = max(timeout_s - (monotonic() - began_s), timeout_s * (1 - DELIVERY_SHARE))
    context.params = replace(context.params, timeout_s=left_s)


def record_read(session: SessionVersions, key: bytes, found: ReadOk) -> None:
    """Record what a read has returned. No replica has the version of an estimate, so note its change instead."""
    if found.is_estimate:
        if found.change_version:
            session.record_change(key, found.change_version)
    elif found.record is not None:
        session.record(key, found.record.version)


def record_conflict(
    service: HttpService, session: SessionVersions, key: bytes, deadline_s: float, on_outcome: OnOutcome, outcome: Any
) -> None:
    """Pass on the outcome of a strong request, once the session has the state of the key that made it fail.

    A failure has no version if the key is absent, so a read then finds the tombstone. If that read fails, the outcome
    becomes ReplicasUnavailable, because the session must not see what it cannot record.
    """
    majority = service.view.topology.majority

    def on_read(found: object) -> None:
        if isinstance(found, ReadOk):
            record_read(session, key, found)
        on_outcome(outcome if isinstance(found, ReadOk) else ReplicasUnavailable(majority, 0, ()))

    if isinstance(outcome, Conflict | InvalidValue):
        if outcome.version is None:
            timeout_s = max(deadline_s - monotonic(), TOMBSTONE_READ_S_MIN)
            service.cluster.begin_read(ReadRequest(key, Level.STRONG, majority, timeout_s), on_read)
            return
        session.record(key, outcome.version)
    on_outcome(outcome)


def recording_conflict(context: RequestContext, key: bytes, on_outcome: OnOutcome) -> OnOutcome:
    """Return a callback that applies record_conflict() to an outcome if the request has a session."""
    if context.session is None:
        return on_outcome
    deadline_s = context.started_s + context.params.timeout_s
    return partial(record_conflict, context.service, context.session, key, deadline_s, on_outcome)


async def require_recorded(context: RequestContext, key: bytes, reason: Conflict | InvalidValue) -> None:
    """Wait until record_conflict() has added a failure to the request's session, if it has one. Raises Problem."""
    if context.session is not None:
        outcome: Any = await await_callback(lambda on_outcome: recording_conflict(context, key, on_outcome)(reason))
        if outcome is not reason:
            raise failure_problem(outcome, "written")


async def record_replayed_batch(context: RequestContext, body: bytes) -> None:
    """Add what the recorded response of a batch shows to the session of its retry. Raises Problem.

    A get or a failed condition may have no version, or that of an estimate, so its key is read again.
    """
    if (session := attach(context)) is None:
        return
    shown = set[bytes]()
    for result in msgspec.json.decode(body, type=_RecordedBatch).results:
        key = result.key.encode()
        if result.version and result.status == 200 and result.content_type is None:
            (session.record_change if result.estimate else session.record)(key, parse_version(result.version))
        elif result.status in _STATUSES_WITH_STATE and session.reserve(key) is not None:
            shown.add(key)

    async def read(key: bytes) -> None:
        found = await context.service.read_strongly(key, context.params.timeout_s)
        if not isinstance(found, ReadOk):
            detail = "Timeout: the batch has run, but its keys could not be read for the session. Retry it unchanged."
            raise Problem("timeout", detail, outcome="unknown")
        record_read(session, key, found)

    if shown:
        await for_each_concurrently(shown, read, min(len(shown), READS_AT_ONCE))


def estimate_header(key: bytes, change_version: int) -> str:
    """Return the header line for an estimate that a session of the Python client reads.

    Such a session sends only `at-least`, and every release of it records the response's ETag unless the response has
    this header.
    """
    seen = SessionVersions()
    if change_version:
        seen.record_change(key, change_version)
    return f"{HEADER}: {seen}\r\n"


def reject(context: RequestContext) -> None:
    """Reject a prefix delete that has a KV-Session header, because a session cannot record all the deleted keys."""
    if HEADER in context.request.headers:
        raise invalid_parameter(
            HEADER, "a session cannot delete a prefix; list the keys in the session, and delete them in a batch"
        )
