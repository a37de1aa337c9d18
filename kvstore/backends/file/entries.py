"""Keys and values of a file: what each operation means, and what becomes of it within one transaction.

What is asked is checked as a node checks it. What a write does to a record is decided by the cluster's own function
(cluster/model/changes.py), so that conditions and fences mean the same here and there.

Expiry is settled: whoever finds a value expired deletes it before it is said to be gone, so that a clock that is set
back does not bring it back.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from kvstore import errors, values
from kvstore.api import limits, validation
from kvstore.api.error_mapping import expires_in_s, refusal_of
from kvstore.backends import local_ops
from kvstore.backends.arguments import bytes_of
from kvstore.backends.store import BatchResults, CallOptions
from kvstore.cluster.model.changes import LOWEST_BALLOT, PutChange, ReadBack
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.locks.state import LockState, decode, lock_key
from kvstore.cluster.model.requests import FencingToken, ReadRequest, WriteRequest
from kvstore.errors import KvstoreError, TooLarge
from kvstore.storage.ballot import unix_ms_of, version_text
from kvstore.storage.engine import CommitFailed, OutOfDiskSpace, StorageError
from kvstore.storage.record import Record
from kvstore.storage.shared_file.errors import EntryCorrupt, FileBusy, FileUnusable
from kvstore.storage.shared_file.transaction import ReadTransaction, WriteTransaction

SWEEP_MAX = 4
"""Expired values that a write deletes beside its own work, so that those that nobody reads don't stay for ever."""
PAGE_VALUE_BYTES_MAX = 16 << 20
_N = 1
"""A file is one replica."""

Step = WriteRequest | ReadRequest | KvstoreError
"""What was checked, or why it means nothing."""


# -- what is asked -----------------------------------------------------------------------------------------------------


def level_of(terms: CallOptions) -> Level:
    """The level; strong unless another is named. Raises BadRequest, too where one replica can't be what is asked."""
    level = Level.STRONG if terms.consistency is None else validation.level(terms.consistency)
    if terms.r is not None:
        validation.replicas("r", terms.r, level, _N)
    if terms.w is not None:
        validation.replicas("w", terms.w, level, _N)
    return level


def step_of(operation: values.Operation, level: Level) -> WriteRequest | ReadRequest:
    """The operation as the cluster's own functions take it, checked. Raises BadRequest."""
    key = validation.key(operation.key.encode())
    value = None
    content_type = ""
    ttl_ms = 0
    if isinstance(operation, values.Get):
        return ReadRequest(key, level, _N, 0.0, local_ops.fence_of(operation.fence, level, "read"))
    if isinstance(operation, values.Put):
        value = bytes_of(operation.value)
        validation.value_size(len(value), limits.VALUE_BYTES_MAX)
        content_type = validation.content_type(operation.content_type or limits.DEFAULT_CONTENT_TYPE)
        ttl_ms = 0 if operation.ttl is None else validation.ttl_ms(operation.ttl * 1000)
    condition = validation.condition(local_ops.condition_of(operation.if_match), level)
    fence = local_ops.fence_of(operation.fence, level, "written")
    return WriteRequest(key, value, content_type, level, _N, 0.0, condition, ttl_ms, fence)


def steps_of(operations: Sequence[values.Operation], level: Level) -> list[Step]:
    """Those of a batch, each checked for itself. Raises TooLarge where there is too much of them."""
    validation.operations(len(operations))
    local_ops.check_size(operations)
    steps: list[Step] = []
    for operation in operations:
        try:
            steps.append(step_of(operation, level))
        except KvstoreError as error:
            steps.append(error)
    return steps


# -- what becomes of it ------------------------------------------------------------------------------------------------


class NeedsWriteTransaction(Exception):
    """A value is over by now: what was to be a read has to delete it."""


def may_change(step: Step) -> bool:
    """Whether the step is more than a read: a change, or one under a fence that is to be remembered."""
    return isinstance(step, WriteRequest) or (isinstance(step, ReadRequest) and step.fence is not None)


def carry_out(file: ReadTransaction, steps: Sequence[Step], now_ms: int) -> BatchResults:
    """One result for each step, in order; what is refused leaves the others alone.

    Raises Expired where the file is only read, and a value is to be deleted.
    """
    if isinstance(file, WriteTransaction):
        sweep(file, now_ms)
    results: BatchResults = []
    left = limit = limits.BATCH_BYTES_MAX
    for step in steps:
        try:
            result = _result(file, step, now_ms)
        except EntryCorrupt as damage:
            result = storage_error(damage, isinstance(step, ReadRequest))
        if isinstance(result, values.Value) and (left := left - len(result.value)) < 0:
            told = f"The batch's values are larger than {limit:,} bytes together; get this one alone."
            result = TooLarge(told, limit=limit)
        results.append(result)
    return results


def _result(file: ReadTransaction, step: Step, now_ms: int) -> values.Value | values.Written | KvstoreError | None:
    if isinstance(step, KvstoreError):
        return step
    if isinstance(step, ReadRequest):
        return _read(file, step, now_ms)
    assert isinstance(file, WriteTransaction), f"a change of {step.key!r} among reads"
    return _write(file, step, now_ms)


def _write(file: WriteTransaction, change: WriteRequest, now_ms: int) -> values.Written | KvstoreError:
    """Applies the change, or tells why not; the transaction is to be committed either way. Raises EntryCorrupt."""
    if change.fence is not None and (refusal := never_granted(file, change.key, change.fence, "written")) is not None:
        return refusal
    base = file.header(change.key)
    if base is not None and base.is_expired(now_ms):
        base = base.as_tombstone()
        file.put(change.key, base)  # for good, whatever becomes of the change
    expires_at_ms = change.expires_at_ms(now_ms)
    put = PutChange(change.value, change.content_type, change.condition, expires_at_ms, now_ms, change.fence)
    version = file.next_version(now_ms)
    record = put.apply(base, version)
    if record is None:
        return refusal_of(put.conflict(base, ()), "written", change.condition)
    file.put(change.key, record)
    level = change.level
    return values.Written(change.key.decode(), version_text(version), str(level), 1, 1, receipt_of(level))


def _read(file: ReadTransaction, look: ReadRequest, now_ms: int) -> values.Value | KvstoreError | None:
    """The value, None where there is none, or why the key does not take the fence. Raises Expired, EntryCorrupt."""
    if look.fence is not None and (refusal := never_granted(file, look.key, look.fence, "read")) is not None:
        return refusal
    if isinstance(file, WriteTransaction):
        delete_expired(file, [look.key], now_ms)
    record = file.entry(look.key)
    if record is not None and record.is_expired(now_ms):
        raise NeedsWriteTransaction
    if look.fence is not None:
        assert isinstance(file, WriteTransaction), "the key is to remember the fence"
        change = ReadBack(fence=look.fence)
        base = record
        record = change.with_reader_fence(base, LOWEST_BALLOT, LOWEST_BALLOT)
        if record is not None and record is not base:
            file.put(look.key, record)
        if (conflict := change.conflict(record, ())) is not None:
            return refusal_of(conflict, "read")
    return value_of(look.key, record, look.level, now_ms)


def value_of(key: bytes, record: Record | None, level: Level, now_ms: int) -> values.Value | None:
    """Return what a get shows for a record that has not expired."""
    if record is None or record.value is None:
        return None
    if level is Level.STRONG:
        receipt = _STRONG_RECEIPT
    else:
        receipt = receipt_of(level, max(0, now_ms - unix_ms_of(record.version)) / 1000)
    version = version_text(record.version)
    left_s = expires_in_s(record, now_ms)
    return values.Value(key.decode(), record.value, version, record.content_type, left_s, receipt)


def transact(planned: Sequence[local_ops.ValidatedOp], file: WriteTransaction, now_ms: int) -> list[Any]:
    """The result of each step, or only the refusal: what has expired stays deleted either way. Raises EntryCorrupt."""
    sweep(file, now_ms)
    delete_expired(file, {one.key for one in planned}, now_ms)
    version = file.next_version(now_ms)
    receipt = receipt_of(Level.STRONG)
    results, changed = local_ops.evaluate(
        planned, local_ops.ReadView(file.entry, partial(_lock, file), version, now_ms, receipt)
    )
    for key, record in changed.items():
        file.put(key, record)
    return results


def _lock(file: ReadTransaction, name: str) -> LockState:
    return decode(file.register(lock_key(name)).value)


def never_granted(file: ReadTransaction, key: bytes, fence: FencingToken, done: str) -> KvstoreError | None:
    """Why the fence is none, if it is none."""
    return local_ops.never_granted(_lock(file, fence.lock), file.header(key), fence, done)


def receipt_of(level: Level, age_s: float | None = None) -> values.Receipt:
    """The file is always there. age_s: of a weak or eventual read, since the version was written."""
    return values.Receipt(level=str(level), n=_N, needed=1, acks=1, age=age_s)


_STRONG_RECEIPT = receipt_of(Level.STRONG)


def sweep(file: WriteTransaction, now_ms: int) -> None:
    """Deletes a few values whose time is over."""
    for key in file.expired(now_ms, SWEEP_MAX):
        with suppress(EntryCorrupt):  # whoever asks for it will be told
            delete_expired(file, [key], now_ms)


def delete_expired(file: WriteTransaction, keys: Iterable[bytes], now_ms: int) -> None:
    """Deletes those values whose time is over; the keys' fences stay."""
    for key in keys:
        record = file.header(key)
        if record is not None and record.is_expired(now_ms):
            file.put(key, record.as_tombstone())


def page(
    file: ReadTransaction, prefix: bytes, after: bytes | None, limit: int, with_values: bool, now_ms: int
) -> values.Page:
    """A part of a listing. Raises Expired where the file is only read, and a value is to be deleted."""
    first = prefix if after is None else max(prefix, after + b"\0")
    found, is_all = file.scan(first, local_ops.prefix_end(prefix), limit, with_values, PAGE_VALUE_BYTES_MAX)
    if expired := [listed.key for listed in found if listed.record.is_expired(now_ms)]:
        if not isinstance(file, WriteTransaction):
            raise NeedsWriteTransaction
        delete_expired(file, expired, now_ms)
    entries = tuple(
        values.Entry(
            key.decode(),
            version_text(record.version),
            size,
            record.content_type,
            record.value if with_values else None,
            expires_in_s(record, now_ms),
        )
        for key, record, size in found
        if not record.is_expired(now_ms)
    )
    return values.Page(entries, None if is_all else found[-1].key.decode())


def delete_page(prefix: bytes, after: bytes | None, file: WriteTransaction, now_ms: int) -> list[int | str | None]:
    """How many keys it had, and behind which the next begins. Raises EntryCorrupt."""
    found = page(file, prefix, after, limits.LIST_LIMIT_MAX, False, now_ms)
    for entry in found.entries:
        _result(file, step_of(values.Delete(entry.key), Level.STRONG), now_ms)
    return [len(found.entries), found.next]


# -- what the file could not do ----------------------------------------------------------------------------------------


def storage_error(error: StorageError, is_read: bool) -> KvstoreError:
    """The error as a cluster has it."""
    detail = f"{str(error)[:1].upper()}{str(error)[1:]}".removesuffix(".") + "."
    match error:
        case FileUnusable():
            return errors.BadRequest(detail, code="bad-file")
        case CommitFailed() if not is_read:
            return errors.OutcomeUnknown(detail)
        case FileBusy():
            again = f"{detail} Try again, with a longer timeout if need be."
            return errors.ReadTimedOut(again) if is_read else errors.Overloaded(again)
        case _ if is_read:
            return errors.ReadFailed(detail, code="damaged" if isinstance(error, EntryCorrupt) else None)
        case EntryCorrupt():
            return errors.NotApplied(detail, code="damaged")
        case OutOfDiskSpace():
            return errors.DiskFull(detail)
        case _:
            return errors.Unavailable(detail)
