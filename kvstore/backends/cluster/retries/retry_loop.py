"""Repeats the attempts of one request, until a response is final or the deadline has passed."""

import logging

from kvstore.backends.cluster.retries.attempts import RequestAttempts
from kvstore.backends.cluster.retries.hedging import hedge_lock_renewal, hedge_lock_wait, hedge_read
from kvstore.backends.cluster.retries.node_choice import NodeChoice
from kvstore.backends.cluster.retries.retry_policy import ATTEMPT_S_MIN, RetryPolicy
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.errors import OutcomeUnknown
from kvstore.process.redaction import redact_message
from kvstore.scheduling import waits

log = logging.getLogger("kvstore.client")


async def run_attempts(attempts: RequestAttempts) -> NodeResponse:
    """Return the first successful response. Raise KvstoreError if the request fails."""
    is_outcome_known = True
    try:
        if attempts.policy.request.has_weak_append:
            return await _run_in_order(attempts)
        return await attempts.try_fast_path() or await _run_with_retries(attempts)
    except OutcomeUnknown:
        is_outcome_known = False
        raise
    finally:
        attempts.finish(is_outcome_known=is_outcome_known)


async def _run_in_order(attempts: RequestAttempts) -> NodeResponse:
    """Send a weak append, starting at the node that has the client's earlier ones."""
    policy = attempts.policy
    pool = policy.pool
    if (nearer := pool.nearer_endpoint()) is not None:
        await pool.append_node.move_to(nearer, policy.remaining_s())
    first = policy.append_endpoint = pool.append_node.begin(attempts, pool.first_endpoint(attempts.route, True))
    acknowledged_by = None
    try:
        response = await attempts.try_fast_path() or await _run_with_retries(attempts)
        acknowledged_by = response.endpoint
        return response
    finally:
        pool.append_node.end(attempts, first, acknowledged_by)


async def _run_with_retries(attempts: RequestAttempts) -> NodeResponse:
    policy = attempts.policy
    choice = NodeChoice(policy, attempts.route, on_failure=attempts.note_unsent)
    try:
        while True:
            if attempts.started_at() is None:
                while (pause_s := choice.pause_s()) > 0:
                    await _pause(policy, pause_s)
                if not policy.has_time_for_attempt():
                    raise policy.final_error()
            if (response := await _try_next_nodes(attempts, choice)) is not None:
                return response
    except RuntimeError as closed:
        if not policy.may_be_applied:
            raise
        raise OutcomeUnknown(
            "Outcome unknown: the client was closed before a node confirmed the write, so the write may or may not "
            "have been applied.",
            idempotency_key=policy.key,
        ) from closed
    finally:
        await choice.stop()


async def _try_next_nodes(attempts: RequestAttempts, choice: NodeChoice) -> NodeResponse | None:
    request = attempts.policy.request
    if request.is_read:
        return await hedge_read(attempts, choice)
    if request.wait_s > 0:
        return await hedge_lock_wait(attempts, choice)
    if request.renews_lock:
        return await hedge_lock_renewal(attempts, choice)
    # Any other write waits at one node at a time, for as long as delivery.py allows.
    endpoint = attempts.started_at() or await choice.responsive_endpoint()
    return None if endpoint is None else await attempts.attempt(endpoint)


async def _pause(policy: RetryPolicy, pause_s: float) -> None:
    if pause_s + ATTEMPT_S_MIN > policy.remaining_s():
        raise policy.final_error()
    log.info("retrying the request after an error: %s", redact_message(policy.error))
    await waits.sleep(pause_s)
