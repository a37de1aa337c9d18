"""Handles locks, elections and votes: /v1/locks, /v1/break-lock, /v1/elections and /v1/votes.

An election is the lock of the same name, and its term is the lock's fencing token. So a leader can protect its writes
with `KV-Fence: NAME=TERM`, and the store then rejects writes from the leader of an earlier term.
docs/guides/locks.md states the guarantees.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from msgspec import Raw, to_builtins

from kvstore.api.failures.error_mapping import rfc3339
from kvstore.api.parsers.durations import duration_text
from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.model.locks import outcomes
from kvstore.cluster.model.locks.state import LockRequest, token_digest
from kvstore.cluster.model.locks.stuck import is_overdue, is_stuck
from kvstore.cluster.model.locks.vote import VoteDecision, VoteOutcome
from kvstore.errors import KvstoreError, LockLost
from kvstore.server.auth.permissions import Permission
from kvstore.server.auth.tokens import redact_secrets
from kvstore.server.http.access.paging import Page, fetch_permitted_page
from kvstore.server.http.connections.connection import ClientTracker, ServerConnection
from kvstore.server.http.connections.waiting_client import WaitingClient
from kvstore.server.http.handlers.leases.lease_errors import ELECTION_MESSAGES, LOCK_MESSAGES, LeaseMessages
from kvstore.server.http.parsing import lock_bodies
from kvstore.server.http.pipeline.context import Handler, RequestContext
from kvstore.server.http.responses.failures import failure_problem
from kvstore.server.http.responses.problems import Problem
from kvstore.server.http.responses.response import Response, json_response
from kvstore.server.metrics import Metrics

RENEW_UNKNOWN = (
    "The lease may have been renewed. It is safe to renew again; until that succeeds, assume the old expiry time."
)
BREAK_UNKNOWN = (
    "The lock may have been broken, or may still be. It is safe to retry with the same fencing tokens, because a later "
    "holder has a different one."
)
PROPOSE_UNKNOWN = (
    "This proposal may have won the vote, or may still win. It is safe to propose again, with any value: a decision "
    "never changes, and the response names the winner."
)

JsonObject = dict[str, Any]


def with_metrics(metrics: Metrics, operation: str, serve: Handler) -> Handler:
    """Wrap a lock handler so that each request is counted by operation and outcome."""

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
            metrics.lock_requests[operation, outcome] += 1
        return response

    return count


# -- leases, which locks and elections share ---------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class LeaseHandlers:
    """The HTTP handlers for both locks and leader elections, which differ only in their JSON field names and messages.

    The secret token of a lease is sent only once, in the response that grants the lease. The cluster stores only a
    digest of that token.
    """

    parse: Callable[[bytes], lock_bodies.LeaseRequest]
    """Parses the body of a request to acquire the lease."""
    holder_field: str
    """The JSON name of the holder: `owner` for a lock, `leader` for an election."""
    fence_field: str
    """The JSON name of the fencing token: `fence` for a lock, `term` for an election."""
    describe: Callable[[outcomes.LockStatus, int], JsonObject]
    """Converts the status of a held lock to JSON."""
    messages: LeaseMessages

    async def acquire(self, context: RequestContext) -> Response:
        """Handle POST of a lock or election: acquire the lease, waiting for at most the request's `wait` time."""
        body = await context.read_json(lock_bodies.LOCK_BODY_BYTES_MAX, self.parse)
        token = lock_bodies.new_token(context.request.headers)
        lock_request = LockRequest(body.owner, token_digest(token), body.ttl_ms, body.permits)
        if may_wait := body.wait_s > 0:
            context.exclude_from_latency()
        if may_wait and context.is_call:
            raise invalid_parameter("wait", "a sub-request of /v1/calls cannot wait for a lock; send it separately")
        with ClientTracker(cast(ServerConnection, context.client.connection), may_wait) as client:
            outcome = await self._acquire_and_measure(context, lock_request, body.wait_s, client)
            try:
                if not client.is_connected:
                    raise ConnectionResetError("the client disconnected")
                context.reauthenticate()
            except ConnectionResetError, Problem:  # the client will never get the token, so release the lock now
                if isinstance(outcome, outcomes.LockGranted):
                    await context.service.locks.release(context.name, lock_request.token, context.params.timeout_s)
                raise
        # Nothing is awaited between the connection check above and sending the response.
        if isinstance(outcome, outcomes.LockBusy):
            raise self.messages.held_problem(outcome, lock_request.permits, has_waited=may_wait)
        if not isinstance(outcome, outcomes.LockGranted):
            advice = self.messages.grant_unknown.format(ttl=duration_text(lock_request.ttl_ms / 1000))
            raise failure_problem(outcome, "changed", unknown_advice=advice)
        return json_response(self._grant_fields(context.name, outcome, token=token), 201)

    async def renew(self, context: RequestContext) -> Response:
        """Handle PUT: renew the lease that belongs to the request's lock token."""
        token = await _read_token(context)
        outcome = await context.service.locks.renew(context.name, token_digest(token), context.params.timeout_s)
        if isinstance(outcome, outcomes.LockNotHeld):
            raise LockLost(self.messages.lost)
        if not isinstance(outcome, outcomes.LockGranted):
            raise failure_problem(outcome, "changed", unknown_advice=RENEW_UNKNOWN)
        return json_response(self._grant_fields(context.name, outcome))

    async def release(self, context: RequestContext) -> Response:
        """Handle DELETE: release the lease that belongs to the request's lock token."""
        token = await _read_token(context)
        outcome = await context.service.locks.release(context.name, token_digest(token), context.params.timeout_s)
        if isinstance(outcome, outcomes.LockNotHeld):
            raise LockLost(self.messages.lost)
        if not isinstance(outcome, outcomes.LockReleased):
            raise failure_problem(outcome, "changed", unknown_advice=self.messages.release_unknown)
        return json_response({"name": context.name, self.fence_field: outcome.fence})

    async def show(self, context: RequestContext) -> Response:
        """Handle GET and HEAD: respond with the current holders of the lease, or with 404 if there are none."""
        outcome = await context.service.locks.show(context.name, context.params.timeout_s)
        if not isinstance(outcome, outcomes.LockStatus):
            raise failure_problem(outcome, "read")
        if not outcome.holders:
            raise Problem("not-held", self.messages.not_held, outcome="none", fence=outcome.fence)
        return json_response(self.describe(outcome, context.service.wall_ms()))

    async def list_held(self, context: RequestContext) -> Response:
        """Handle GET /v1/locks: respond with one page of the held locks that the caller may see."""
        params = context.params

        async def fetch(prefix: bytes, limit: int) -> Page[outcomes.LockStatus]:
            held = await context.service.locks.list_held(prefix.decode(), params.after or None, limit, params.timeout_s)
            if not isinstance(held, outcomes.LockList):
                raise failure_problem(held, "read")
            return [(lock.name.encode(), lock) for lock in held.locks], (held.next_after or "").encode() or None

        visible = context.caller.permissions.permitted_ranges(Permission.LOCK, params.prefix.encode())
        locks, next_after = await fetch_permitted_page(visible, params.after.encode(), params.limit, fetch)
        describe = _describe_lock_in_detail if params.details else self.describe
        now_ms = context.service.wall_ms()
        page: JsonObject = {"locks": [describe(lock, now_ms) for _, lock in locks]}
        return json_response(page if next_after is None else page | {"next": next_after.decode()})

    def _grant_fields(self, name: str, grant: outcomes.LockGranted, **token: str) -> JsonObject:
        permits = {"permits": grant.permits} if grant.permits > 1 else {}
        fields = {**token, self.fence_field: grant.fence, "ttl": duration_text(grant.ttl_ms / 1000), **permits}
        return {"name": name, self.holder_field: grant.owner, **fields}

    async def _acquire_and_measure(
        self, context: RequestContext, lock_request: LockRequest, wait_s: float, client: WaitingClient
    ) -> outcomes.AcquireOutcome:
        """Try to acquire a lock. If the request may wait, count it as a waiter and record how long it waited."""
        acquire = partial(context.service.locks.acquire, context.name, lock_request, wait_s, context.params.timeout_s)
        if not wait_s:
            return await acquire(client)
        now_s = asyncio.get_running_loop().time
        waited_s = lock_bodies.waited_s(context.request.headers)
        with context.service.overload.waiters:
            started_s = now_s()
            try:
                return await acquire(client, waited_s)
            finally:
                context.service.metrics.lock_waits.observe(now_s() - started_s)


async def _read_token(context: RequestContext) -> str:
    parse = partial(lock_bodies.parse_token, context.request.headers)
    return await context.read_json(lock_bodies.LOCK_BODY_BYTES_MAX, parse)


def _lease_fields(holder: outcomes.HolderStatus) -> JsonObject:
    """Return the JSON fields `lease` and `expires_in` for one holder of a lock.

    `expires_in` is rounded down to tenths of a second. It is null if the node that tracks the lock's leases did not
    reply.
    """
    left_s = None if holder.left_s is None else int(holder.left_s * 10) / 10
    return {"lease": duration_text(holder.ttl_ms / 1000), "expires_in": left_s}


# -- locks, and semaphores, which are locks with more than one permit --------------------------------------------------


def _describe_lock(lock: outcomes.LockStatus, now_ms: int) -> JsonObject:
    first = lock.holders[0]
    holders = [
        {"owner": entry.owner, "fence": entry.fence, **_lease_fields(entry)}
        | ({"stuck": True} if is_stuck(lock, entry, now_ms) else {})
        for entry in lock.holders
    ]
    fields = {"waiters": lock.waiters, "permits": lock.permits, "holders": holders}
    return {"name": lock.name, "holder": first.owner, "fence": lock.fence, **_lease_fields(first), **fields}


def _describe_lock_in_detail(lock: outcomes.LockStatus, now_ms: int) -> JsonObject:
    """Describe a lock together with its waiters, and say how long each client has held it or waited.

    `held_for` is estimated from the fencing token, which is normally the Unix time in milliseconds at which the lock
    was granted, but can be higher.
    """

    def seconds_since(then_ms: int) -> float:
        return round(max(0, now_ms - then_ms) / 1000, 1)

    fields = _describe_lock(lock, now_ms)
    for holder_fields, holder in zip(fields["holders"], lock.holders, strict=True):
        holder_fields.update(held_for=seconds_since(holder.fence), renewals=holder.renewals, overdue=is_overdue(holder))
    waiting = [
        {"owner": entry.owner, "node": entry.node, "waited": seconds_since(entry.since_ms)} for entry in lock.waiting
    ]
    return fields | {"waiting": waiting}


LOCKS = LeaseHandlers(lock_bodies.parse_acquire, "owner", "fence", _describe_lock, LOCK_MESSAGES)


async def break_lock(context: RequestContext) -> Response:
    """Handle POST /v1/break-lock/{name}: remove the holders that have the fencing tokens in the request body."""
    fences = await context.read_json(lock_bodies.LOCK_BODY_BYTES_MAX, lock_bodies.parse_break)
    context.audit_entries = [{"fences": fences}]
    outcome = await context.service.locks.break_lock(context.name, fences, context.params.timeout_s)
    if not isinstance(outcome, outcomes.BreakResult):
        raise failure_problem(outcome, "changed", unknown_advice=BREAK_UNKNOWN)
    broken = [{"owner": redact_secrets(holder.owner), "fence": holder.fence} for holder in outcome.broken]
    context.audit_entries = [{"fences": fences, "broken": broken}]
    return json_response({"name": context.name, **to_builtins(outcome)})


# -- leader elections --------------------------------------------------------------------------------------------------


def _describe_leader(lock: outcomes.LockStatus, _now_ms: int) -> JsonObject:
    if lock.permits > 1:
        detail = f"No leader: this name is in use as a semaphore with {lock.permits} permits, not as an election."
        raise Problem("not-held", detail, outcome="none", permits=lock.permits)
    leader = lock.holders[0]
    fields = {**_lease_fields(leader), "candidates": lock.waiters}
    return {"name": lock.name, "leader": leader.owner, "term": leader.fence, **fields}


ELECTIONS = LeaseHandlers(lock_bodies.parse_campaign, "leader", "term", _describe_leader, ELECTION_MESSAGES)


# -- votes, in which exactly one proposal wins permanently -------------------------------------------------------------


async def propose_in_vote(context: RequestContext) -> Response:
    """Handle POST of a vote: respond with 201 if this proposal won, and with 200 if the vote was already decided."""
    proposal, ttl_ms = await context.read_json(lock_bodies.VOTE_BODY_BYTES_MAX, lock_bodies.parse_proposal)
    outcome = await context.service.locks.propose(context.name, proposal, context.params.timeout_s, ttl_ms)
    if not isinstance(outcome, VoteOutcome):
        raise failure_problem(outcome, "changed", unknown_advice=PROPOSE_UNKNOWN)
    return json_response(_describe_decision(context.name, outcome.decision), 201 if outcome.is_new else 200)


async def show_vote(context: RequestContext) -> Response:
    """Handle GET and HEAD of a vote: respond with the decision, or with 404 if there is none yet."""
    outcome = await context.service.locks.decision(context.name, context.params.timeout_s)
    if outcome is None:
        raise Problem(
            "not-found", "Not found: the vote is not decided yet, because it has no proposal.", outcome="none"
        )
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
        **({"expires_at": rfc3339(decision.expires_at_ms)} if decision.expires_at_ms else {}),
    }
