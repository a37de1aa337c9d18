"""Runs operations on the keys of a shared file, inside a transaction that the caller has opened.

local_ops.py computes the effect of each write. This module reads the rows that an operation depends on, and stores the
records that result.

An expired value is always deleted from the file before it is reported as absent. Otherwise the value would reappear if
the system clock were set back.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from kvstore import values
from kvstore.api import limits
from kvstore.api.error_mapping import expires_in_s
from kvstore.backends import local_ops
from kvstore.backends.file.policies import FilePolicies, needs_strong_error, read_policies
from kvstore.backends.file.storage_errors import to_client_error
from kvstore.backends.local_ops import BatchItem, ReadView, ValidatedOp
from kvstore.backends.store import BatchResults
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.history import Author
from kvstore.cluster.model.locks.state import LockState, decode, lock_key
from kvstore.cluster.model.operations import SetAction
from kvstore.cluster.model.policies import NO_POLICY
from kvstore.cluster.model.requests import ALWAYS
from kvstore.errors import BadRequest, KvstoreError, TooLarge
from kvstore.storage.ballot import NONE, unix_ms_of, version_text
from kvstore.storage.record import Record
from kvstore.storage.shared_file.errors import EntryCorrupt
from kvstore.storage.shared_file.transaction import ReadTransaction, WriteTransaction

SWEEP_MAX = 4
"""The number of expired rows that each write deletes in passing, so that rows that nobody reads do not stay forever."""
REPLICAS = 1
"""The replica count of a local file, which is reported in results and is the limit for `r` and `w`."""


def _receipt(level: Level, age_s: float | None = None) -> values.Receipt:
    """Build the Receipt that says how a request was served. `age_s` is the value's age, for a weak or eventual read."""
    return values.Receipt(level=str(level), n=REPLICAS, needed=1, acks=1, age=age_s)


_RECEIPTS = {level: _receipt(level) for level in Level}
_STRONG_RECEIPT = _RECEIPTS[Level.STRONG]


class NeedsWriteTransaction(Exception):
    """Raised inside a read transaction that has to change the file, usually to delete an expired value.

    The caller runs the same work again in a write transaction.
    """


# -- operations --------------------------------------------------------------------------------------------------------


def run_operations(
    items: Sequence[BatchItem],
    level: Level,
    file: ReadTransaction,
    now_ms: int,
    *,
    is_batch: bool = True,
    author: Author | None = None,
) -> BatchResults:
    """Run independent operations in order, and return the result or the error of each.

    Raise NeedsWriteTransaction if `file` is a read transaction and one of the values has expired. Outside a batch,
    raise the error of a policy, so that it is not recorded under the call's idempotency key.
    """
    if isinstance(file, WriteTransaction):
        _sweep(file, now_ms)
    policies = None
    results: BatchResults = []
    limit = limits.BATCH_BYTES_MAX
    remaining_bytes = limit
    for item in items:
        if isinstance(item, KvstoreError):
            results.append(item)
            continue
        try:
            if local_ops.may_change(item.edit):
                policies = policies or read_policies(file)
                result = _write(file, item, level, policies, now_ms, author)
            else:
                result = to_value(item.key, live_record(file, item.key, now_ms), level, now_ms)
        except BadRequest as error:
            if not is_batch:
                raise
            result = error
        except EntryCorrupt as error:
            result = to_client_error(error, is_read=not item.edit.writes)
        if isinstance(result, values.Value) and (remaining_bytes := remaining_bytes - len(result.value)) < 0:
            detail = f"Response too large: the values of this batch exceed {limit:,} bytes. Get this key separately."
            result = TooLarge(detail, limit=limit)
        results.append(result)
    return results


def live_record(file: ReadTransaction, key: bytes, now_ms: int) -> Record | None:
    """Return a key's record after deleting its value if that has expired. Raises NeedsWriteTransaction."""
    if isinstance(file, WriteTransaction):
        delete_if_expired(file, key, now_ms)
    record = file.entry(key)
    if record is not None and record.is_expired(now_ms):
        raise NeedsWriteTransaction
    return record


def _write(
    file: ReadTransaction,
    operation: ValidatedOp,
    level: Level,
    policies: FilePolicies,
    now_ms: int,
    author: Author | None,
) -> values.Value | values.Written | KvstoreError | None:
    """Run a write or a fenced get, and return its result or its error.

    The caller must commit even after an error, because an expired value may have been deleted. Raise BadRequest if
    the key's policy forbids the write.
    """
    key, edit, _ = operation
    assert isinstance(file, WriteTransaction), f"a write to {key!r} in a read transaction"
    # A put or a delete needs only the header of the old row, so it can replace a large or corrupt value cheaply.
    base = delete_if_expired(file, key, now_ms)
    if edit.writes:
        policy = policies.of(key)
        if policy.keep_versions and level is not Level.STRONG:
            raise needs_strong_error()
        version = file.next_version(now_ms)
        if not isinstance(edit.action, SetAction):
            base = file.entry(key)
        elif edit.fence is None and edit.condition is ALWAYS and policy == NO_POLICY:
            return _overwrite(file, operation, base, version, level, now_ms)
        verb = "written"
    else:
        base = file.entry(key)
        version = NONE
        verb = "read"
    view = ReadView(file.entry, partial(_lock_state, file), version, now_ms, _RECEIPTS[level])
    result: values.Value | values.Written | KvstoreError | None
    result, record = local_ops.evaluate_operation(key, edit, base, view, verb)
    if record is not None:
        policies.check_size(operation, record)
        _put(file, {key: record}, view, policies, author)
    return result


def _put(
    file: WriteTransaction,
    records: Mapping[bytes, Record],
    view: ReadView,
    policies: FilePolicies,
    author: Author | None,
) -> None:
    written = {}
    for key, record in records.items():
        if record.version == view.version:
            written[key] = record
        else:  # A read has stored its fencing token, which is not a change for the history.
            file.put(key, record)
    policies.put(file, written, view.now_ms, author)


def _overwrite(
    file: WriteTransaction, operation: ValidatedOp, base: Record | None, version: int, level: Level, now_ms: int
) -> values.Written:
    """Run a put or a delete that has no condition, no fencing token and no policy.

    Such a write cannot fail. Skipping the general evaluation saves a large batch about a quarter of its processor time.
    """
    key, edit, _ = operation
    action = edit.action
    assert isinstance(action, SetAction)
    expires_at_ms = edit.ttl_ms and now_ms + edit.ttl_ms
    fences = None if base is None else base.fences
    file.put(key, Record(version, version, False, action.value, action.content_type, expires_at_ms, fences))
    return values.Written(key.decode(), version_text(version), str(level), 1, REPLICAS, _RECEIPTS[level])


def run_transaction(operations: Sequence[ValidatedOp], file: WriteTransaction, now_ms: int) -> list[Any]:
    """Run a transaction. Return one result per operation, or only the error that aborted the transaction.

    Expired values stay deleted in both cases. Raise EntryCorrupt if a row that the transaction reads is corrupt,
    and TooLarge if a value exceeds the limit of its policy.
    """
    _sweep(file, now_ms)
    for key in {operation.key for operation in operations}:
        delete_if_expired(file, key, now_ms)
    view = ReadView(file.entry, partial(_lock_state, file), file.next_version(now_ms), now_ms, _STRONG_RECEIPT)
    policies = read_policies(file) if any(local_ops.may_change(each.edit) for each in operations) else None
    results, changed = local_ops.evaluate(operations, view, policies.check_size if policies else None)
    if changed and policies:
        _put(file, changed, view, policies, None)
    return results


def to_value(key: bytes, record: Record | None, level: Level, now_ms: int) -> values.Value | None:
    """Convert a record that has not expired to the result of a get."""
    if record is None or record.value is None:
        return None
    if level is Level.STRONG:
        receipt = _STRONG_RECEIPT
    else:
        receipt = _receipt(level, max(0, now_ms - unix_ms_of(record.version)) / 1000)
    version = version_text(record.version)
    return values.Value(key.decode(), record.value, version, record.content_type, expires_in_s(record, now_ms), receipt)


def _lock_state(file: ReadTransaction, name: str) -> LockState:
    return decode(file.register(lock_key(name)).value)


# -- expiry ------------------------------------------------------------------------------------------------------------


def delete_if_expired(file: WriteTransaction, key: bytes, now_ms: int) -> Record | None:
    """Delete the key's value if it has expired, and return the key's remaining metadata. Fencing tokens are kept."""
    header = file.header(key)
    if header is not None and header.is_expired(now_ms):
        header = header.as_tombstone()
        file.put(key, header)
    return header


def _sweep(file: WriteTransaction, now_ms: int) -> None:
    """Delete up to SWEEP_MAX expired values."""
    for key in file.expired(now_ms, SWEEP_MAX):
        with suppress(EntryCorrupt):  # A corrupt row is reported to the caller that requests its key.
            delete_if_expired(file, key, now_ms)
