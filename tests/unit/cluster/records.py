"""Builders of records and changes for tests of fencing tokens and the GC watermark."""

from kvstore.cluster.model.changes import PutChange, ReadBack
from kvstore.cluster.model.requests import Condition, ConditionKind, FencingToken
from kvstore.storage.record import Record, ReplicaState


def record(ballot: int, value: bytes | None = b"v", *, weak: bool = False, **fences: int) -> Record:
    """Return a record whose keyword arguments map lock names to fencing tokens."""
    return Record(ballot, ballot, weak, value, fences=fences or None)


def fenced_put(number: int, lock: str = "lock", *, value: bytes | None = b"new", if_absent: bool = False) -> PutChange:
    """Return a write that carries the fencing token `number`."""
    condition = Condition(ConditionKind.IF_ABSENT) if if_absent else Condition()
    return PutChange(value, "", condition, fence=FencingToken(lock, number))


def fenced_read(number: int, lock: str = "lock") -> ReadBack:
    """Return a read-back that carries the fencing token `number`."""
    return ReadBack(fence=FencingToken(lock, number))


WATERMARK = 100
PURGED = ReplicaState(WATERMARK, None, WATERMARK)
"""The state of a key without a record, in a partition whose tombstones were purged up to `WATERMARK`."""


def weak_record(version: int) -> Record:
    return Record(version, version, True, b"weak")
