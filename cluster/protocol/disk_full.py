"""Decides which writes a node still accepts when its disk is full.

Deletes must succeed, because they are how an operator frees space. Lock operations must succeed too. Otherwise a full
disk would let leases expire under their holders, and a cleanup job may itself need a lock. The internal keys of locks
and votes are small and are overwritten in place, so they need almost no space. The deletion of a key with history
does need space, so an operator must be able to erase a history and to remove a policy.
"""

from typing import assert_never

from kvstore.cluster.model.changes import Compute, Merge, PutChange, ReadBack
from kvstore.cluster.model.erasures import ERASURES_KEY
from kvstore.cluster.model.intents import TransactionStep, WriteIntent
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.operations import AtomicOperation
from kvstore.cluster.model.policies import POLICIES_KEY
from kvstore.cluster.protocol.messages.replication import Change
from kvstore.storage.record import Record, is_intent

REGISTER_BYTES_MAX = 4_096
"""On a full disk, an internal key may grow up to this size. A larger one may be overwritten, but may not grow."""


def needs_disk_space(key: bytes, record: Record, held: Record | None) -> bool:
    """Return True if a replica needs free disk space to replace its record `held` with `record`."""
    if record.value is None or is_intent(held) or (held is not None and held.version == record.version):
        return False
    if key in (POLICIES_KEY, ERASURES_KEY):  # Removing a policy or erasing makes these grow, but they are bounded.
        return False
    before = len(held.value) if held is not None and held.value is not None else 0
    return not key.startswith(REGISTER_PREFIX) or len(record.value) > max(REGISTER_BYTES_MAX, before)


def change_needs_disk_space(key: bytes, change: Change | Compute) -> bool:
    """Return True if a replica with a full disk would refuse this write."""
    if key.startswith(REGISTER_PREFIX):
        return False
    if isinstance(change, Merge):
        return change.record.value is not None
    if isinstance(change, PutChange):
        return change.value is not None
    if isinstance(change, AtomicOperation | TransactionStep | ReadBack | Compute):
        return isinstance(change, AtomicOperation | WriteIntent)
    assert_never(change)
