"""Provides idempotency for single-key writes and transactions.

The outcome of such a request is stored under its idempotency key in the same atomic commit as the write itself, so a
retry can always learn whether the write was applied.
"""

from collections.abc import Sequence

from kvstore.api.idempotency import request_ids
from kvstore.api.idempotency.fingerprints import atomic_write_fingerprint
from kvstore.cluster.model.intents import TxnApplied, txn_record_of
from kvstore.cluster.model.operations import AtomicOperation
from kvstore.cluster.transactions.outcomes import TxnCompleted, TxnKeyReused
from kvstore.server.http.idempotency import keys, record_pointers
from kvstore.server.http.idempotency.replays import NoRecord, RecordUnreadable, read_record
from kvstore.server.http.idempotency.replication import replicate_keys
from kvstore.server.http.parsing.conditions import IDEMPOTENCY_KEY, Preconditions
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.storage.ballot import NONE

Edits = Sequence[tuple[bytes, AtomicOperation]]
RETRY_AGE_MS = 20
"""A first attempt normally arrives sooner than this after its request id was created. A wrong guess costs one read."""
TXN_RETRY_AGE_MS = 700
"""A transaction counts as a likely retry once its generated idempotency key is this old.

A client waits slightly longer than this for a silent node before it retries at another one.
"""


def fingerprint_of(context: RequestContext, edits: Edits, headers: Preconditions | None = None) -> bytes | None:
    """Return the fingerprint of a single-key write or a transaction, or None if it has no idempotency key."""
    if not keys.has_key(context):
        return None
    return atomic_write_fingerprint(edits, None if headers is None else (headers.match, None, headers.none_match))


async def read(context: RequestContext, first_key: bytes) -> TxnKeyReused:
    """Read the stored outcome for a request's idempotency key, without locking any key.

    Raises NoRecord or RecordUnreadable.
    """
    await record_pointers.follow(context)
    record_key = keys.idempotency_key_of(context).record_key(first_key, context.service.view.topology.partitions)
    found = await read_record(context, record_key)
    if (stored := txn_record_of(found.record).outcome) is None:  # the record lists only aborted attempts
        raise NoRecord
    context.idempotency.has_record = True
    return TxnKeyReused(stored, found.replicas)


async def read_if_likely_retry(context: RequestContext, edits: Edits) -> TxnKeyReused | None:
    """Return the stored outcome of a request whose idempotency key is old enough to be a retry, or else None.

    The transaction would find that outcome too, but only after it has locked its key. On a hot key, the retry would
    also abort the batch of writes that it joins, and each of them would then need a transaction of its own.
    """
    if not _is_likely_retry(context):
        return None
    if context.params.writes_needed > context.service.view.topology.majority:  # The record proves only a majority.
        return None
    try:
        return await read(context, min(key for key, _ in edits))
    except NoRecord, RecordUnreadable:
        return None


def _is_likely_retry(context: RequestContext) -> bool:
    key = context.request.headers.get(IDEMPOTENCY_KEY, "").strip('"')
    if created_ms := request_ids.creation_time_of(key):
        return context.service.wall_ms() - created_ms >= TXN_RETRY_AGE_MS
    request_id = request_ids.parse(key, 0)
    return request_id is not None and context.service.wall_ms() - request_id.created_ms >= RETRY_AGE_MS


async def replay(context: RequestContext, found: TxnKeyReused, fingerprint: bytes | None, edits: Edits) -> TxnCompleted:
    """Return the stored outcome if it belongs to this request.

    Raises Problem if the idempotency key was reused, or if the writes cannot reach the request's `w`.
    """
    assert fingerprint is not None
    stored = found.stored_outcome
    keys.require_same_request(fingerprint, stored.versioned_fingerprint)
    replicas, needed = found.replicas, context.params.writes_needed
    written = {key: NONE for key, edit in edits if edit.writes and isinstance(stored.result, TxnApplied)}
    if written and needed > context.service.view.topology.majority:  # The record proves only a majority.
        context.idempotency.has_record = True
        replicas = await replicate_keys(context, written)
    return TxnCompleted(stored.result, replicas[:needed], is_replay=True)
