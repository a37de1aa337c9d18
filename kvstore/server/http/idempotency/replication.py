"""Makes a replay reach its own `w`, which can be higher than that of the first attempt.

The writes are not applied again. Instead, the current records of their keys are copied to enough replicas.
"""

import asyncio
import re
from collections.abc import Mapping
from typing import NamedTuple

from kvstore.cluster.model.consistency import Level, quorum_size
from kvstore.cluster.model.requests import ReadOk
from kvstore.cluster.runtime.workers import in_batches
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.problems import Problem
from kvstore.server.http.responses.response import Response

KEYS_AT_ONCE = 128
"""As in a batch, this many keys share their messages and commits without starving other requests."""
BYTES_AT_ONCE = 4 << 20
"""The limit on the total size of the values that are copied at once, because each passes through this node."""
_RECEIPT = re.compile(r"KV-Receipt: consistency=(\w+), n=(\d+), (?:needed=(\d+), )?")


class FirstAttempt(NamedTuple):
    """The recorded success of a batch or a prefix delete."""

    response: Response
    level: Level
    needed: int
    """The number of replicas that its writes are known to have reached."""
    ended_version: int
    """The version with which its response was recorded."""

    @classmethod
    def of(cls, response: Response, ended_version: int) -> FirstAttempt:
        receipt = _RECEIPT.search(response.headers)
        assert receipt is not None
        level = Level(receipt[1])
        return cls(response, level, int(receipt[3] or quorum_size(level, int(receipt[2]), None)), ended_version)


def time_left_s(context: RequestContext) -> float:
    return context.started_s + context.params.timeout_s - asyncio.get_running_loop().time()


def not_replicated(context: RequestContext) -> Problem:
    """Return the error for a replay whose writes have not reached its `w`."""
    needed = context.params.writes_needed
    detail = (
        "Outcome unknown: an earlier request with this Idempotency-Key was applied, but its writes have not been "
        f"confirmed on {needed} replicas. Retry with the same Idempotency-Key once enough replicas are up."
    )
    return Problem("outcome-unknown", detail, outcome="unknown", needed=needed)


async def replicate_keys(context: RequestContext, weak_versions: Mapping[bytes, int]) -> tuple[str, ...]:
    """Copy keys to as many replicas as the request's `w`, and return the replicas of one of them. Raises Problem.

    `weak_versions` has each key with the version of its weak write, or with NONE if the write was strong.
    """
    context.exclude_from_latency()
    keys, needed = sorted(weak_versions), context.params.writes_needed
    sizes, _ = await context.service.budget.reserve_batch(context, keys, context.body_bytes)
    replicas: tuple[str, ...] = ()
    for group in in_batches(keys, lambda key: sizes.get(key, 0), BYTES_AT_ONCE, KEYS_AT_ONCE):
        replicate, left_s = context.service.cluster.replicate, time_left_s(context)
        for outcome in await asyncio.gather(*(replicate(key, needed, left_s, weak_versions[key]) for key in group)):
            if not isinstance(outcome, ReadOk):
                raise not_replicated(context)
            replicas = outcome.replicas
    return replicas
