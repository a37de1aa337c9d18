"""Makes a page of a listing or a count show the writes of its session.

Each key that the session names gets a read of its own, with the session's version as its minimum. A key whose name did
not fit into the session could lie in any range, so the page then reads all replicas. A page adds no keys to it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from time import monotonic

from msgspec.structs import replace

from kvstore.api.headers.sessions import HEADER, NEW, SessionVersions
from kvstore.cluster.coordination.reading.page_builder import range_of
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import (
    ListOutcome,
    ListRequest,
    ReadOk,
    ReadRequest,
    ReplicasUnavailable,
    VersionMissing,
)
from kvstore.server.http.pipeline import sessions
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.failures import failure_problem, key_problem, require_upgraded_members
from kvstore.server.http.responses.problems import Problem
from kvstore.server.member.cluster_operations import await_outcome
from kvstore.storage.ballot import ballot_of
from kvstore.storage.ranges import KeyRange

NEEDS_ALL = (
    "a listing must read all replicas, because its session is too large to name its keys, "
    "or began with another token or secret; get the keys one by one, or start a new session"
)
VERSION_LOST = (
    "Version lost: the store does not have a version that the session has seen of a key in this range. The store was "
    f"restored to an earlier state, or the write failed. Start a new session with `{HEADER}: {NEW}`."
)


async def page_in_session(
    context: RequestContext,
    request: ListRequest,
    ranges: Sequence[KeyRange],
    read_page: Callable[[ListRequest], Awaitable[ListOutcome]],
) -> ListOutcome:
    """Read a page of the given parts of the request's range. Raises Problem."""
    session, service, began_s = context.session, context.service, monotonic()
    assert session is not None
    require_upgraded_members(service.view, "a listing or a count in a session")

    def left_s() -> float:
        return max(request.timeout_s - (monotonic() - began_s), request.timeout_s * (1 - sessions.DELIVERY_SHARE))

    if session.is_full:
        context.upgrade_to_strong()
    needs_all = await _has_unnamed_keys(context, session)
    if needs_all:
        context.params = replace(context.params, reads_needed=service.view.topology.n)
    request = replace(request, level=context.params.level, needed=context.params.reads_needed)
    listed = range_of(request)
    keys = [key for key in session.named_keys() if key in listed and any(key in part for part in ranges)]
    await sessions.follow_changes(context, keys, "read", uses_outbox=request.level is not Level.STRONG)
    versions = tuple((key, version) for key in keys if (version := session.version_of(key)))
    if request.level is Level.STRONG:
        await _wait_until_committed(context, versions, left_s)
        versions = ()
    outcome = await read_page(replace(request, at_least=versions, timeout_s=left_s()))
    if isinstance(outcome, VersionMissing):
        raise Problem("version-lost", VERSION_LOST, outcome="none")
    if needs_all and isinstance(outcome, ReplicasUnavailable):
        raise key_problem(service.view, request, replace(outcome, reason=NEEDS_ALL), "read")
    return outcome


async def _has_unnamed_keys(context: RequestContext, session: SessionVersions) -> bool:
    """Ask the members for the keys of the session's waiting changes, and return True if names are still missing."""
    version_max = ballot_of(context.service.view.cluster_time_ms(), 0, 0) * 3 // 2
    if changes := session.unnamed(version_max)[1]:
        timeout_s = context.params.timeout_s * sessions.DELIVERY_SHARE
        found = await context.service.cluster.deliveries.find(frozenset(changes), timeout_s)
        if isinstance(found, ReplicasUnavailable):
            raise failure_problem(found, "read")
        for version, key in found.items():
            if session.waiting_change(key) == version:  # A session must not learn a key that it has not used.
                session.record_change(key, version)
    return any(session.unnamed(version_max))


async def _wait_until_committed(
    context: RequestContext, versions: Sequence[tuple[bytes, int]], left_s: Callable[[], float]
) -> None:
    """Wait until strong reads return these versions, so that every later strong page or snapshot does too."""
    service, needed = context.service, context.params.reads_needed
    for start in range(0, len(versions), sessions.READS_AT_ONCE):
        chunk = versions[start : start + sessions.READS_AT_ONCE]
        reads = [ReadRequest(key, Level.STRONG, needed, left_s(), at_least=version) for key, version in chunk]
        outcomes = await asyncio.gather(*(await_outcome(service.cluster.begin_read, read) for read in reads))
        for read, outcome in zip(reads, outcomes, strict=True):
            if isinstance(outcome, VersionMissing):
                raise Problem("version-lost", VERSION_LOST, outcome="none")
            if not isinstance(outcome, ReadOk):
                raise key_problem(service.view, read, outcome)
