"""Builds the Paxos accept message of a strong write directly, for the common cases that need no Proposer.

Each function returns the same message that Proposer.run() would send first.
"""

from kvstore.cluster.model.changes import LOWEST_BALLOT, Compute, Merge, PutChange, is_unconditional_put
from kvstore.cluster.model.intents import AllowExpiry, TransactionStep, WriteIntent
from kvstore.cluster.model.locks.state import LOCK_PREFIX
from kvstore.cluster.model.operations import AtomicOperation
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    Change,
    PeerReply,
    Promised,
)
from kvstore.cluster.protocol.prepared import PreparedBallot
from kvstore.cluster.protocol.writes import retries
from kvstore.storage.ballot import NONE, unix_ms_of
from kvstore.storage.record import Record

_FAST_PATH_CHANGES = PutChange | Compute | TransactionStep


def fast_path_accept(key: bytes, change: Change | Compute, prepared: PreparedBallot, next_ballot: int) -> Accept | None:
    """Return the Paxos accept for a write under a prepared ballot, or None if a full run is needed.

    Sending the accept uses up the ballot. If no majority grants it, the caller must continue with Proposer.resume().
    """
    base = prepared.base
    if type(change) is Merge:
        return _merge_accept(key, change, prepared)
    if not isinstance(change, _FAST_PATH_CHANGES):
        return None
    if base is None:
        base = tombstone_for_absent_key(change, prepared.ballot, prepared.watermark)
    elif base.expires_at_ms and not is_unconditional_put(change) and may_expire_under(prepared.ballot, key, base):
        return None  # Only a full protocol run can decide whether the value has expired.
    request_id = change.request_id
    if (
        request_id is not None
        and retries.look_up(base, request_id, prepared.watermark) is not retries.RequestStatus.NEW
    ):
        return None
    record = change.apply(base, prepared.ballot)
    if type(change) is AllowExpiry:
        next_ballot = NONE  # This is the last write of a transaction record.
    return None if record is None else Accept(key, retries.with_request_log(change, base, record), next_ballot)


def _merge_accept(key: bytes, merge: Merge, prepared: PreparedBallot) -> Accept | None:
    """Like Proposer, ignore a TTL and ask for no next ballot. A full run reports a superseded or purged write."""
    base = prepared.base
    version = merge.record.version
    if prepared.ballot <= version or (base is None and version <= prepared.watermark):
        return None
    record = merge.apply(base, prepared.ballot)
    return None if record is None else Accept(key, retries.with_request_log(merge, base, record), NONE)


def may_expire_under(ballot: int, key: bytes, record: Record) -> bool:
    """Return False if a proposal under this ballot must keep a value with a TTL, whatever the clocks say.

    A free lock expires only under a ballot that is later than all its fencing tokens. Its next token is at least the
    time of a still higher ballot, so tokens rise even if the clocks are set back.
    """
    return not key.startswith(LOCK_PREFIX) or record.is_expired(unix_ms_of(ballot))


def is_plain_promise(reply: PeerReply) -> bool:
    """Return True if the reply is a Paxos promise whose record has no fencing tokens.

    An unconditional put can ignore such a record. If the record had fencing tokens, the replica would keep them, and
    would then store a different record from the one that was proposed.
    """
    return type(reply) is Promised and (reply.record is None or reply.record.fences is None)


def accept_after_promises(key: bytes, put: PutChange, ballot: int, next_ballot: int) -> Accept:
    """Return the Paxos accept for an unconditional put, without looking at the key's current record.

    Any promises for `ballot` must satisfy is_plain_promise(). Sending the accept uses up the ballot. If no majority
    grants it, the caller must continue with Proposer.resume().
    """
    record = Record(ballot, ballot, False, put.value, put.content_type, put.expires_at_ms)
    return Accept(
        key, record if put.request_id is None else retries.unprepared_record(put.request_id, record), next_ballot
    )


def tombstone_for_absent_key(change: Change | Compute, ballot: int, watermark: int) -> Record | None:
    """Return a tombstone that stands in for an absent key while a write is evaluated, or None if the write needs none.

    ReadBack.with_reader_fence explains the version of the tombstone.
    """
    return (
        Record(ballot, max(watermark, LOWEST_BALLOT), False, None)
        if isinstance(change, PutChange | AtomicOperation | WriteIntent)
        else None
    )
