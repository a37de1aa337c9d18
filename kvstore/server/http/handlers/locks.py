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

Members = dict[str, Any]
Serve = Callable[[RequestContext], Awaitable[Response]]


def counted(metrics: Metrics, operation: str, serve: Serve) -> Serve:
    """The same, and counts how it ends."""

    async def count(visit: RequestContext) -> Response:
        outcome = "internal"
        try:
            answer = await serve(visit)
            outcome = "ok"
        except KvstoreError as refusal:
            outcome = refusal.code
            raise
        except ConnectionError:
            outcome = "gone"
            raise
        finally:
            metrics.lock_requests.labels(operation, outcome).inc()
        return answer

    return count


# -- leases: what locks and elections share ----------------------------------------------------------------------------
# The token is told once, in the answer to who was granted the lease. The node behind gets its digest.


@dataclass(frozen=True, slots=True)
class Leases:
    """What can be done with a lease, in the words of locks or of elections."""

    parse: Callable[[bytes], bodies.LeaseRequest]
    """What somebody says who wants it."""
    holder: str
    fence: str
    """How its holder is called, and its fence."""
    shown: Callable[[outcomes.LockStatus], Members]

    async def take(self, visit: RequestContext) -> Response:
        """POST: takes the lease, if need be after waiting as long as its client chose."""
        asked = await visit.read_json(bodies.LOCK_BODY_BYTES_MAX, self.parse)
        token = bodies.new_token(visit.request.headers)
        wish = LockRequest(asked.owner, token_digest(token), asked.ttl_ms, asked.permits)
        visit.has_waited = asked.wait_s > 0
        if visit.has_waited and visit.is_call:
            raise bad("wait", "a call of a shared request cannot wait; send it as a request of its own")
        with track_client(cast(ServerConnection, visit.client.connection), visit.has_waited) as client:
            outcome = await self._acquire(visit, wish, asked.wait_s, client)
            try:
                if not client.is_connected:
                    raise ConnectionResetError("the client has gone")
                visit.reauthenticate()
            except (ConnectionResetError, Problem):  # nobody will hear of this grant, so it is not left to run out
                if isinstance(outcome, outcomes.LockGranted):
                    await visit.service.locks.release(visit.name, wish.token, visit.params.timeout_s)
                raise
        # From here to the socket nothing else is awaited.
        if isinstance(outcome, outcomes.LockBusy):
            raise _held(outcome, wish.permits)
        if not isinstance(outcome, outcomes.LockGranted):
            raise failure_problem(outcome, "changed", unknown_advice=_grant_unknown(wish.ttl_ms))
        return json_response(self._granted(visit.name, outcome, token=token), 201)

    async def renew(self, visit: RequestContext) -> Response:
        """PUT: begins the lease of the token in the body anew."""
        token = await visit.read_json(bodies.LOCK_BODY_BYTES_MAX, bodies.parse_token)
        outcome = await visit.service.locks.renew(visit.name, token_digest(token), visit.params.timeout_s)
        if isinstance(outcome, outcomes.LockNotHeld):
            raise lock_lost()
        if not isinstance(outcome, outcomes.LockGranted):
            raise failure_problem(outcome, "changed", unknown_advice=RENEW_UNKNOWN)
        return json_response(self._granted(visit.name, outcome))

    async def release(self, visit: RequestContext) -> Response:
        """DELETE: gives back what the token in the header holds."""
        token = bodies.token_from_header(visit.request.headers)
        await visit.read_body(0)
        outcome = await visit.service.locks.release(visit.name, token_digest(token), visit.params.timeout_s)
        if isinstance(outcome, outcomes.LockNotHeld):
            raise lock_lost()
        if not isinstance(outcome, outcomes.LockReleased):
            raise failure_problem(outcome, "changed", unknown_advice=RELEASE_UNKNOWN)
        return json_response({"name": visit.name, self.fence: outcome.fence})

    async def show(self, visit: RequestContext) -> Response:
        """GET and HEAD: the lease as it stands."""
        outcome = await visit.service.locks.show(visit.name, visit.params.timeout_s)
        if not isinstance(outcome, outcomes.LockStatus):
            raise failure_problem(outcome, "read")
        if not outcome.holders:
            raise Problem("not-held", "Nobody holds it now.", outcome="none", fence=outcome.fence)
        return json_response(self.shown(outcome))

    async def list_held(self, visit: RequestContext) -> Response:
        """GET and HEAD of all."""
        choice = visit.params

        async def fetch(prefix: bytes, limit: int) -> Page[outcomes.LockStatus]:
            held = await visit.service.locks.list_held(prefix.decode(), choice.after or None, limit, choice.timeout_s)
            if not isinstance(held, outcomes.LockList):
                raise failure_problem(held, "read")
            return [(lock.name.encode(), lock) for lock in held.locks], (held.next_after or "").encode() or None

        visible = visit.caller.rights.within(Right.LOCK, choice.prefix.encode())
        locks, following = await fetch_permitted_page(visible, choice.after.encode(), choice.limit, fetch)
        shown = partial(_detailed, visit.service.wall_ms()) if choice.details else self.shown
        page: Members = {"locks": [shown(lock) for _, lock in locks]}
        return json_response(page if following is None else page | {"next": following.decode()})

    def _granted(self, name: str, grant: outcomes.LockGranted, **token: str) -> Members:
        permits = {"permits": grant.permits} if grant.permits > 1 else {}
        told = {**token, self.fence: grant.fence, "ttl": duration_text(grant.ttl_ms / 1000), **permits}
        return {"name": name, self.holder: grant.owner, **told}

    async def _acquire(
        self, visit: RequestContext, wish: LockRequest, wait_s: float, client: WaitingClient
    ) -> outcomes.AcquireOutcome:
        timeout_s = visit.params.timeout_s
        now_s = asyncio.get_running_loop().time
        if not wait_s:
            return await visit.service.locks.acquire(visit.name, wish, wait_s, timeout_s, client)
        waited_s = bodies.waited_s(visit.request.headers)
        with visit.service.overload.waiters.waiting():
            started_s = now_s()
            try:
                return await visit.service.locks.acquire(visit.name, wish, wait_s, timeout_s, client, waited_s)
            finally:
                visit.service.metrics.lock_waits.observe(now_s() - started_s)


def _held(outcome: outcomes.LockBusy, permits: int) -> Problem:
    """Others hold what was asked for."""
    held = lock_held(outcome.owner, outcome.permits, permits, outcome.retry_after_s)
    again_s = held.fields["retry_after"]
    return Problem(
        "lock-held",
        f"{held.detail} Retry-After says when the first lease may be over if nobody renews it. Ask again, or with a "
        "`wait` to be given it in your turn.",
        headers=f"Retry-After: {again_s}\r\n",
        holder=outcome.owner,
        permits=outcome.permits,
        retry_after_s=again_s,
    )


def _grant_unknown(ttl_ms: int) -> str:
    """For whoever may or may not have been granted a lock."""
    return (
        "The lock may have been granted, now or later. Nobody was told the token, so a grant that was made frees "
        f"itself once its lease of {duration_text(ttl_ms / 1000)} has been watched to its end. Asking again is safe."
    )


def _lease(holder: outcomes.HolderStatus) -> Members:
    """How long it lasts; `expires_in` in whole tenths, rounded down, null where the node that watches was not heard."""
    left_s = None if holder.left_s is None else int(holder.left_s * 10) / 10
    return {"lease": duration_text(holder.ttl_ms / 1000), "expires_in": left_s}


# -- locks, and semaphores, which are locks with more than one permit --------------------------------------------------


def _lock(lock: outcomes.LockStatus) -> Members:
    first = lock.holders[0]
    holders = [{"owner": one.owner, "fence": one.fence, **_lease(one)} for one in lock.holders]
    told = {"waiters": lock.waiters, "permits": lock.permits, "holders": holders}
    return {"name": lock.name, "holder": first.owner, "fence": lock.fence, **_lease(first), **told}


def _detailed(now_ms: int, lock: outcomes.LockStatus) -> Members:
    """With who waits, and for how long all that has lasted: a fence is the time of its grant, or later."""

    def seconds_since(then_ms: int) -> float:
        return round(max(0, now_ms - then_ms) / 1000, 1)

    told = _lock(lock)
    for members, holder in zip(told["holders"], lock.holders, strict=True):
        members.update(held_for=seconds_since(holder.fence), renewals=holder.renewals)
    waiting = [{"owner": one.owner, "node": one.node, "waited": seconds_since(one.since_ms)} for one in lock.waiting]
    return told | {"waiting": waiting}


LOCKS = Leases(bodies.parse_acquire, "owner", "fence", _lock)


# -- elections of one leader at a time ---------------------------------------------------------------------------------


def _leader(lock: outcomes.LockStatus) -> Members:
    if lock.permits > 1:
        detail = f"The lock of this name is held with {lock.permits} permits, so nobody leads by it."
        raise Problem("not-held", detail, outcome="none", permits=lock.permits)
    leader = lock.holders[0]
    told = {**_lease(leader), "candidates": lock.waiters}
    return {"name": lock.name, "leader": leader.owner, "term": leader.fence, **told}


ELECTIONS = Leases(bodies.parse_campaign, "leader", "term", _leader)


# -- votes: of several proposals one wins, once and for ever, and everyone is told the same ----------------------------


async def propose_in_vote(visit: RequestContext) -> Response:
    """POST: 201 where this proposal decided the vote, 200 where it was decided before."""
    proposal = await visit.read_json(bodies.VOTE_BODY_BYTES_MAX, bodies.parse_proposal)
    outcome = await visit.service.locks.propose(visit.name, proposal, visit.params.timeout_s)
    if not isinstance(outcome, VoteOutcome):
        raise failure_problem(outcome, "changed", unknown_advice=PROPOSE_UNKNOWN)
    return json_response(_decided(visit.name, outcome.decision), 201 if outcome.is_new else 200)


async def show_vote(visit: RequestContext) -> Response:
    """GET and HEAD."""
    outcome = await visit.service.locks.decision(visit.name, visit.params.timeout_s)
    if outcome is None:
        raise Problem("not-found", "The vote is not decided yet: nobody has proposed anything.", outcome="none")
    if not isinstance(outcome, VoteDecision):
        raise failure_problem(outcome, "read")
    return json_response(_decided(visit.name, outcome))


def _decided(name: str, decision: VoteDecision) -> Members:
    winner = decision.winner
    return {
        "name": name,
        "winner": winner.candidate,
        "candidate": winner.candidate,
        "value": Raw(winner.value),
        "decided_at": rfc3339(decision.decided_ms),
    }
