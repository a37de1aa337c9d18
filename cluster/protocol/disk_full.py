"""What a node still takes whose disk is full: what gives room back, and what needs next to none. Pure.

A deletion is the way out, so it must go through. So must all that keeps a lock, gives it back or passes it on: else a
full disk would leave every critical section to a second holder, and who cleans up may need a lock for that. Registers
of locks and votes are small, and written over.
"""

from __future__ import annotations

from kvstore.cluster.model.changes import Compute, Merge, PutChange
from kvstore.cluster.model.intents import WriteIntent
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.operations import AtomicOperation
from kvstore.cluster.protocol.messages import Change
from kvstore.storage.record import Record, is_intent

REGISTER_BYTES_MAX = 4_096
"""A larger one is written over by one that is no larger."""


def needs_disk_space(key: bytes, record: Record, held: Record | None) -> bool:
    """Whether a replica that holds this of the key needs room to take the record."""
    if record.value is None or is_intent(held) or (held is not None and held.version == record.version):
        return False
    before = len(held.value) if held is not None and held.value is not None else 0
    return not key.startswith(REGISTER_PREFIX) or len(record.value) > max(REGISTER_BYTES_MAX, before)


def change_needs_disk_space(key: bytes, change: Change | Compute) -> bool:
    """Whether replicas with a full disk will refuse what it makes of the key."""
    if key.startswith(REGISTER_PREFIX):
        return False
    if isinstance(change, Merge):
        return change.record.value is not None
    return (
        change.value is not None if isinstance(change, PutChange) else isinstance(change, AtomicOperation | WriteIntent)
    )
