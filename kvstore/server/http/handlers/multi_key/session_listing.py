"""Makes a page of a listing or a count show the writes of its session.

Each key that the session names gets a read of its own, with the session's version as its minimum. A key whose name did
not fit into the session could lie in any range, so the page then reads all replicas. A page adds no keys to the
session, but brings those that it has up to date.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from time import monotonic

from msgspec.structs import replace

from kvstore.api.headers.sessions import HEADER
from kvstore.cluster.commands.sessions import READS_AT_ONCE, record_read
from kvstore.cluster.coordination.reading.page_builder import range_of
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import (
    ListOk,
    ListOutcome,
    ListRequest,
    ReadOk,
    ReadRequest,
    ReplicasUnavailable,
    VersionMissing,
)
from kvstore.cluster.model.sessions import NEW, SessionVersions
from kvstore.cluster.outbox.progress import DELIVERY_SHARE
from kvstore.cluster.runtime.tasks import await_callback
from kvstore.server.http.pipeline import sessions
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.failures import failure_problem, key_problem
from kvstore.server.http.responses.problems import Problem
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

    def left_s() -> float:
        return max(request.timeout_s - (monotonic() - began_s), request.timeout_s * (1 - DELIVERY_SHARE))

    if session.is_full:
        context.upgrade_to_strong()
    needs_all = await _has_unnamed_keys(context, session)
    if needs_all:
        context.params = replace(context.params, reads_needed=service.view.topology.n)
    request = replace(request, level=context.params.level, needed=context.params.reads_needed)
    listed = range_of(request)
    keys = [key for key in session.named_keys() if key in listed and any(key in part for part in ranges)]
    await sessions.follow_changes(context, session, keys)
    versions = tuple((key, version) for key in keys if (version := session.version_of(key)))
    if request.level is Level.STRONG:
        await _read_keys(context, versions, left_s)  # Every later strong page or snapshot then has these versions.
        versions = ()
    outcome = await read_page(replace(request, at_least=versions, timeout_s=left_s()))
    if isinstance(outcome, VersionMissing):
        raise Problem("version-lost", VERSION_LOST, outcome="none")
    if needs_all and isinstance(outcome, ReplicasUnavailable):
        raise key_problem(service.view, request, replace(outcome, reason=NEEDS_ALL), "read")
    if isinstance(outcome, ListOk):
        covered = listed if outcome.next_after is None else listed.through(outcome.next_after)
        await _read_keys(context, _maybe_changed(session, [key for key in keys if key in covered], outcome), left_s)
    return outcome


def _maybe_changed(session: SessionVersions, named: Sequence[bytes], page: ListOk) -> list[tuple[bytes, int]]:
    """Return the session's keys of which a page may show a newer state, each with the version to read it at.

    The page itself cannot be recorded, because it has no tombstones, and a row may have the version of an estimate.
    """
    shown = {row.key: row.version for row in page.entries if row.version and session.tracks(row.key)}
    changed = [(key, version) for key, version in shown.items() if version > session.version_of(key)]
    return changed + [(key, session.version_of(key)) for key in named if key not in shown]


async def _has_unnamed_keys(context: RequestContext, session: SessionVersions) -> bool:
    """Ask the members for the keys of the session's waiting changes, and return True if names are still missing."""
    version_max = ballot_of(context.service.view.cluster_time_ms(), 0, 0) * 3 // 2
    if changes := session.unnamed(version_max)[1]:
        node, timeout_s = context.service.cluster.pipeline.node, context.params.timeout_s * DELIVERY_SHARE
        found = node.refusal(1) if node.refusal else await node.deliveries.find(frozenset(changes), timeout_s)
        if isinstance(found, ReplicasUnavailable):
            raise failure_problem(found, "read")
        for version, key in found.items():
            if session.waiting_change(key) == version:  # A session must not learn a key that it has not used.
                session.record_change(key, version)
    return any(session.unnamed(version_max))


async def _read_keys(
    context: RequestContext, versions: Sequence[tuple[bytes, int]], left_s: Callable[[], float]
) -> None:
    """Read keys at the request's level, each at its version or a newer one, and record them in the session."""
    service, level, needed = context.service, context.params.level, context.params.reads_needed
    assert context.session is not None
    for start in range(0, len(versions), READS_AT_ONCE):
        chunk = versions[start : start + READS_AT_ONCE]
        reads = [ReadRequest(key, level, needed, left_s(), at_least=version) for key, version in chunk]
        outcomes = await asyncio.gather(*(await_callback(partial(service.cluster.begin_read, read)) for read in reads))
        for read, outcome in zip(reads, outcomes, strict=True):
            if isinstance(outcome, VersionMissing):
                raise Problem("version-lost", VERSION_LOST, outcome="none")
            if not isinstance(outcome, ReadOk):
                raise key_problem(service.view, read, outcome)
            record_read(context.session, read.key, outcome)
