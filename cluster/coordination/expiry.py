"""Decides how a coordinator treats values whose TTL may have expired.

The clocks of nodes differ. A weak or eventual read simply uses the coordinator's clock. A strong read must not, because
a later read through a node with a slower clock would show the value again. So for a strong read, the key's primary
commits the expiry in a read-back proposal (protocol/writes/proposer.py), and the read returns the committed record.
"""

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.model.changes import ReadBack
from kvstore.cluster.model.requests import FencingToken
from kvstore.storage.record import Record, is_intent


def is_expired(context: ProtocolContext, record: Record | None) -> bool:
    """Return True if the record has a TTL that has expired by this node's estimate of the cluster's time."""
    return record is not None and record.expires_at_ms > 0 and record.is_expired(context.ballots.cluster_time_ms())


def needs_read_back(context: ProtocolContext, record: Record | None) -> bool:
    """Return True if a strong read cannot return this record directly, and must ask the key's primary instead.

    That is the case if a transaction has locked the key, or if the value may have expired. A node that knows its clock
    to be wrong treats every value with a TTL as possibly expired.
    """
    if record is None or record.expires_at_ms == 0:
        return is_intent(record)
    return not context.peer_health.is_clock_right or is_expired(context, record)


def new_read_back(context: ProtocolContext, fence: FencingToken | None = None) -> ReadBack:
    """Return a proposal that commits a key's current value again, or its deletion if its TTL has expired by now.

    If `fence` is given, the proposal also stores that fencing token on the key.
    """
    return ReadBack(now_ms=context.ballots.cluster_time_ms() if context.peer_health.is_clock_right else 0, fence=fence)
