"""Expired values, as a coordinator sees them.

Clocks differ. A weak or eventual read goes by the clock of its coordinator. A strong one must not, or the next one,
through a node whose clock is behind, would show the value again: what may have expired is settled by the key's
primary (protocol/proposer.py), and what that leaves on a majority is the answer.
"""

from __future__ import annotations

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.model.changes import ReadBack
from kvstore.cluster.model.requests import FencingToken
from kvstore.storage.record import Record, is_intent


def is_expired(context: ProtocolContext, record: Record | None) -> bool:
    """Whether there is a value whose time is over by this node's clock."""
    return record is not None and record.expires_at_ms > 0 and record.is_expired(context.ballots.now_ms())


def needs_read_back(context: ProtocolContext, record: Record | None) -> bool:
    """Whether a strong read has to let the primary say what became of the value, or of an intent.

    A node that knows its clock to be wrong can't say of any value that it is still there.
    """
    if record is None or record.expires_at_ms == 0:
        return is_intent(record)
    return not context.peer_health.is_clock_right or is_expired(context, record)


def new_read_back(context: ProtocolContext, fence: FencingToken | None = None) -> ReadBack:
    """The change that settles a key as of this node's time, and makes it remember the fence."""
    return ReadBack(now_ms=context.ballots.now_ms() if context.peer_health.is_clock_right else 0, fence=fence)
