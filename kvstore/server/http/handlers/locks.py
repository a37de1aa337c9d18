"""Locks, elections and votes: /v1/locks, /v1/elections and /v1/votes. What they promise, and what not: docs/locks.md.

An election is the lock of the same name, seen as leadership: its term is the lock's fence. So `KV-Fence: NAME=TERM`
guards what a leader writes, and a leader of an earlier term is refused by the store itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from msgspec import Raw

from kvstore.api.durations import duration_text
from kvstore.api.error_mapping import lock_held, lock_lost, rfc3339
from kvstore.api.validation import bad
from kvstore.cluster.model.locks import outcomes
from kvstore.cluster.model.locks.state import LockRequest, token_digest
from kvstore.cluster.model.locks.vote import VoteDecision, VoteOutcome
from kvstore.errors import KvstoreError
from kvstore.server.auth.rights import Right
from kvstore.server.http.access.authorization import Page, fetch_permitted_page
from kvstore.server.http.connections.connection import ServerConnection, WaitingClient, track_client
from kvstore.server.http.parsing import bodies
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.response import Problem, Response, failure_problem, json_response
from kvstore.server.metrics import Metrics

RENEW_UNKNOWN = "The lease may have been renewed. Renewing again is safe; until that succeeds, count the old one."
RELEASE_UNKNOWN = (
    "It may have been released, now or later. Releasing again is safe: lock-lost then says that it is done."
)
PROPOSE_UNKNOWN = (
    "The vote may have been decided by this proposal, now or later. Proposing again is safe, with this value or "
    "another: the first that won stays, and the answer names it."
)

JsonObject = dict[str, Any]
Handler = Callable[[RequestContext], Awaitable[Response]]


def with_metrics(metrics: Metrics, operation: str, serve: Handler) -> Handler:
    """The same, and counts how it ends."""

    async def count(context: RequestContext) -> Response:
        outcome = "internal"
        try:
            response = await serve(context)
            outcome = "ok"
        except KvstoreError as error:
            outcome = error.code
            raise
        except ConnectionError:
            outcome = "gone"
            raise
        finally:
            metrics.lock_requests.labels(operation, outcome).inc()
        return response

    return count


# -- leases: what locks and elections share ----------------------------------------------------------------------------
# The token is told once, in the answer to who was granted the lease. The node behind gets its digest.


@dataclass(frozen=True, slots=True)
class LeaseHandlers:
    """What can be done with a lease, in the words of locks or of elections."""

    parse: Callable[[bytes], bodies.LeaseRequest]
    """What somebody says who wants it."""
    holder_field: str
    fence_field: str
    """How its holder is called, and its fence."""
    describe: Callable[[outcomes.LockStatus], JsonObject]

    async def acquire(self, context: RequestContext) -> Response:
        """POST: takes the lease, if need be after waiting as long as its client chose."""
        body = await context.read_json(bodies.LOCK_BODY_BYTES_MAX, self.parse)
        token = bodies.new_token(context.request.headers)
        lock_request = LockRequest(body.owner, token_digest(token), body.ttl_ms, body.permits)
        context.has_waited = body.wait_s > 0
        if context.has_waited and context.is_call:
            raise bad("wait", "a call of a shared request cannot wait; send it as a request of its own")
        with track_client(cast(ServerConnection, context.client.connection), context.has_waited) as client:
            outcome = await self._acquire_and_measure(context, lock_request, body.wait_s, client)
            try:
                if not client.is_connected:
                    raise ConnectionResetError("the client has gone")
                context.reauthenticate()
            except (ConnectionResetError, Problem):  # nobody will hear of this grant, so it is not left to run out
                if isinstance(outcome, outcomes.LockGranted):
                    await context.service.locks.release(context.name, lock_request.token, context.params.timeout_s)
                raise
        # From here to the socket nothing else is awaited.
        if isinstance(outcome, outcomes.LockBusy):
            raise _lock_held_problem(outcome, lock_request.permits)
        if not isinstance(outcome, outcomes.LockGranted):
            raise failure_problem(outcome, "changed", unknown_advice=_unknown_grant_advice(lock_request.ttl_ms))
        return json_response(self._grant_fields(context.name, outcome, token=token), 201)

    async def renew(self, context: RequestContext) -> Response:
        """PUT: begins the lease of the token in the body anew."""
        token = await context.read_json(bodies.LOCK_BODY_BYTES_MAX, bodies.parse_token)
        outcome = await context.service.locks.renew(context.name, token_digest(token), context.params.timeout_s)
        if isinstance(outcome, outcomes.LockNotHeld):
            raise lock_lost()
        if not isinstance(outcome, outcomes.LockGranted):
            raise failure_problem(outcome, "changed", unknown_advice=RENEW_UNKNOWN)
        return json_response(self._grant_fields(context.name, outcome))

    async def release(self, context: RequestContext) -> Response:
        """DELETE: gives back what the token in the header holds."""
        token = bodies.token_from_header(context.request.headers)
        await context.read_body(0)
        outcome = await context.service.locks.release(context.name, token_digest(token), context.params.timeout_s)
        if isinstance(outcome, outcomes.LockNotHeld):
            raise lock_lost()
        if not isinstance(outcome, outcomes.LockReleased):
            raise failure_problem(outcome, "changed", unknown_advice=RELEASE_UNKNOWN)
        return json_response({"name": context.name, self.fence_field: outcome.fence})

    async def show(self, context: RequestContext) -> Response:
        """GET and HEAD: the lease as it stands."""
        outcome = await context.service.locks.show(context.name, context.params.timeout_s)
        if not isinstance(outcome, outcomes.LockStatus):
            raise failure_problem(outcome, "read")
        if not outcome.holders:
            raise Problem("not-held", "Nobody holds it now.", outcome="none", fence=outcome.fence)
        return json_response(self.describe(outcome))

    async def list_held(self, context: RequestContext) -> Response:
        """GET and HEAD of all."""
        params = context.params

        async def fetch(prefix: bytes, limit: int) -> Page[outcomes.LockStatus]:
            held = await context.service.locks.list_held(prefix.decode(), params.after or None, limit, params.timeout_s)
            if not isinstance(held, outcomes.LockList):
                raise failure_problem(held, "read")
            return [(lock.name.encode(), lock) for lock in held.locks], (held.next_after or "").encode() or None

        visible = context.caller.rights.within(Right.LOCK, params.prefix.encode())
        locks, next_after = await fetch_permitted_page(visible, params.after.encode(), params.limit, fetch)
        describe = partial(_describe_lock_in_detail, context.service.wall_ms()) if params.details else self.describe
        page: JsonObject = {"locks": [describe(lock) for _, lock in locks]}
        return json_response(page if next_after is None else page | {"next": next_after.decode()})

    def _grant_fields(self, name: str, grant: outcomes.LockGranted, **token: str) -> JsonObject:
        permits = {"permits": grant.permits} if grant.permits > 1 else {}
        fields = {**token, self.fence_field: grant.fence, "ttl": duration_text(grant.ttl_ms / 1000), **permits}
        return {"name": name, self.holder_field: grant.owner, **fields}

    async def _acquire_and_measure(
        self, context: RequestContext, lock_request: LockRequest, wait_s: float, client: WaitingClient
    ) -> outcomes.AcquireOutcome:
        timeout_s = context.params.timeout_s
        now_s = asyncio.get_running_loop().time
        if not wait_s:
            return await context.service.locks.acquire(context.name, lock_request, wait_s, timeout_s, client)
        waited_s = bodies.waited_s(context.request.headers)
        with context.service.overload.waiters.waiting():
            started_s = now_s()
            try:
                return await context.service.locks.acquire(
                    context.name, lock_request, wait_s, timeout_s, client, waited_s
                )
            finally:
                context.service.metrics.lock_waits.observe(now_s() - started_s)


def _lock_held_problem(outcome: outcomes.LockBusy, permits: int) -> Problem:
    """Others hold what was asked for."""
    held = lock_held(outcome.owner, outcome.permits, permits, outcome.retry_after_s)
    retry_after_s = held.fields["retry_after"]
    return Problem(
        "lock-held",
        f"{held.detail} Retry-After says when the first lease may be over if nobody renews it. Ask again, or with a "
        "`wait` to be given it in your turn.",
        headers=f"Retry-After: {retry_after_s}\r\n",
        holder=outcome.owner,
        permits=outcome.permits,
        retry_after_s=retry_after_s,
    )


def _unknown_grant_advice(ttl_ms: int) -> str:
    """For whoever may or may not have been granted a lock."""
    return (
        "The lock may have been granted, now or later. Nobody was told the token, so a grant that was made frees "
        f"itself once its lease of {duration_text(ttl_ms / 1000)} has been watched to its end. Asking again is safe."
    )


def _lease_fields(holder: outcomes.HolderStatus) -> JsonObject:
    """How long it lasts; `expires_in` in whole tenths, rounded down, null where the node that watches was not heard."""
    left_s = None if holder.left_s is None else int(holder.left_s * 10) / 10
    return {"lease": duration_text(holder.ttl_ms / 1000), "expires_in": left_s}


# -- locks, and semaphores, which are locks with more than one permit --------------------------------------------------


def _describe_lock(lock: outcomes.LockStatus) -> JsonObject:
    first = lock.holders[0]
    holders = [{"owner": entry.owner, "fence": entry.fence, **_lease_fields(entry)} for entry in lock.holders]
    fields = {"waiters": lock.waiters, "permits": lock.permits, "holders": holders}
    return {"name": lock.name, "holder": first.owner, "fence": lock.fence, **_lease_fields(first), **fields}


def _describe_lock_in_detail(now_ms: int, lock: outcomes.LockStatus) -> JsonObject:
    """With who waits, and for how long all that has lasted: a fence is the time of its grant, or later."""

    def seconds_since(then_ms: int) -> float:
        return round(max(0, now_ms - then_ms) / 1000, 1)

    fields = _describe_lock(lock)
    for holder_fields, holder in zip(fields["holders"], lock.holders, strict=True):
        holder_fields.update(held_for=seconds_since(holder.fence), renewals=holder.renewals)
    waiting = [
        {"owner": entry.owner, "node": entry.node, "waited": seconds_since(entry.since_ms)} for entry in lock.waiting
    ]
    return fields | {"waiting": waiting}


LOCKS = LeaseHandlers(bodies.parse_acquire, "owner", "fence", _describe_lock)


# -- elections of one leader at a time ---------------------------------------------------------------------------------


def _describe_leader(lock: outcomes.LockStatus) -> JsonObject:
    if lock.permits > 1:
        detail = f"The lock of this name is held with {lock.permits} permits, so nobody leads by it."
        raise Problem("not-held", detail, outcome="none", permits=lock.permits)
    leader = lock.holders[0]
    fields = {**_lease_fields(leader), "candidates": lock.waiters}
    return {"name": lock.name, "leader": leader.owner, "term": leader.fence, **fields}


ELECTIONS = LeaseHandlers(bodies.parse_campaign, "leader", "term", _describe_leader)


# -- votes: of several proposals one wins, once and for ever, and everyone is told the same ----------------------------


async def propose_in_vote(context: RequestContext) -> Response:
    """POST: 201 where this proposal decided the vote, 200 where it was decided before."""
    proposal = await context.read_json(bodies.VOTE_BODY_BYTES_MAX, bodies.parse_proposal)
    outcome = await context.service.locks.propose(context.name, proposal, context.params.timeout_s)
    if not isinstance(outcome, VoteOutcome):
        raise failure_problem(outcome, "changed", unknown_advice=PROPOSE_UNKNOWN)
    return json_response(_describe_decision(context.name, outcome.decision), 201 if outcome.is_new else 200)


async def show_vote(context: RequestContext) -> Response:
    """GET and HEAD."""
    outcome = await context.service.locks.decision(context.name, context.params.timeout_s)
    if outcome is None:
        raise Problem("not-found", "The vote is not decided yet: nobody has proposed anything.", outcome="none")
    if not isinstance(outcome, VoteDecision):
        raise failure_problem(outcome, "read")
    return json_response(_describe_decision(context.name, outcome))


def _describe_decision(name: str, decision: VoteDecision) -> JsonObject:
    winner = decision.winner
    return {
        "name": name,
        "winner": winner.candidate,
        "candidate": winner.candidate,
        "value": Raw(winner.value),
        "decided_at": rfc3339(decision.decided_ms),
    }
