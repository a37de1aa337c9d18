"""Leads a retry to the idempotency record of its first attempt, even if the access token has a new secret by then.

The id of an idempotency record is a hash of the key and the token's secret. Every release computes it that way, also
with authentication off, but no node can compute it for an earlier secret. So the first attempt also stores a *record
pointer* under the key and the token's name. It holds the id of the record, which all later attempts then use.

A write with a generated key needs no pointer, because its retry with another secret is refused (secret_checksums.py).
"""

import asyncio
from hashlib import blake2b
from typing import Any

from msgspec import msgpack

from kvstore.api.idempotency import request_ids
from kvstore.cluster.model import requests
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.intents import OUTCOME_RETENTION_MS
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.transactions.outcomes import RECORD_NEEDS_SPACE
from kvstore.server.http.idempotency.keys import idempotency_key_of, key_in_header, uuid_of
from kvstore.server.http.idempotency.replays import NoRecord, read_record
from kvstore.server.http.parsing.conditions import IF_ABSENT
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.failures import failure_problem
from kvstore.server.member.cluster_operations import await_outcome

POINTER_PREFIX = REGISTER_PREFIX + b"record-pointer/"
REMAINING_MS_MIN = 2 * OUTCOME_RETENTION_MS
"""A pointer must outlive the record of each attempt that uses it, and an attempt can wait ten minutes for a lock."""
POINTER_TTL_MS = REMAINING_MS_MIN + 120_000
"""The margin spares prompt retries a write that extends the pointer."""


def pointer_key(token_name: str, idempotency_key: str) -> bytes:
    return POINTER_PREFIX + blake2b(msgpack.encode((idempotency_key, token_name)), digest_size=16).hexdigest().encode()


def _pointer_key_of(context: RequestContext) -> bytes | None:
    """Return the internal key of the request's pointer, or None if the request needs no pointer."""
    if context.caller.name is None or context.params.idempotency == "auto" or uuid_of(context):
        return None
    key = key_in_header(context)
    return pointer_key(context.caller.name, key) if request_ids.parse(key, 0) is None else None


async def follow(context: RequestContext) -> None:
    """Make the request use the record to which an earlier attempt points, if any. Raises RecordUnreadable."""
    if context.idempotency.record_id is None and (key := _pointer_key_of(context)) is not None:
        try:
            record = (await read_record(context, key)).record
        except NoRecord:
            return
        assert record is not None
        context.idempotency.record_id = record.value


async def create_or_follow(context: RequestContext) -> None:
    """Store a pointer to the request's own record, unless an earlier attempt has stored one. Raises Problem."""
    if (key := _pointer_key_of(context)) is None:
        return
    service = context.service
    majority = service.view.topology.majority
    now_s = asyncio.get_running_loop().time
    deadline_s = now_s() + context.params.timeout_s
    record_id, condition = idempotency_key_of(context).record_id, IF_ABSENT
    outcome: Any = None
    while (left_s := deadline_s - now_s()) > 0:
        write = requests.WriteRequest(key, record_id, "", Level.STRONG, majority, left_s, condition, POINTER_TTL_MS)
        outcome = await await_outcome(service.cluster.begin_write, write)
        if isinstance(outcome, requests.WriteOk):
            context.idempotency.record_id = record_id
            return
        if not isinstance(outcome, requests.Conflict):
            break
        outcome = await service.read_strongly(key, max(deadline_s - now_s(), 0.001))
        if not isinstance(outcome, requests.ReadOk):
            break
        condition = IF_ABSENT
        if (found := outcome.record) is not None and found.value is not None:
            record_id, condition = found.value, requests.Condition(requests.ConditionKind.IF_VERSION, found.version)
            if found.expires_at_ms - service.wall_ms() >= REMAINING_MS_MIN:
                context.idempotency.record_id = record_id
                return
    if isinstance(outcome, requests.NoDiskSpace):
        outcome = requests.NoDiskSpace(RECORD_NEEDS_SPACE)
    elif isinstance(outcome, requests.Unknown | requests.TimedOut):  # Only the pointer is in doubt.
        outcome = requests.ReplicasUnavailable(outcome.needed, outcome.got, outcome.replicas)
    elif isinstance(outcome, requests.ReadOk | None):
        outcome = requests.ReplicasUnavailable(majority, 0, ())
    raise failure_problem(outcome, "changed")
