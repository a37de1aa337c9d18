"""Runs operations on the keys of a shared file, inside a transaction that the caller has opened.

local_ops.py computes the effect of each write. This module reads the rows that an operation depends on, and stores the
records that result.

An expired value is always deleted from the file before it is reported as absent. Otherwise the value would reappear if
the system clock were set back.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from kvstore import values
from kvstore.api import limits
from kvstore.api.failures.error_mapping import expires_in_s
from kvstore.api.failures.policy_errors import history_needs_strong_error
from kvstore.backends import local_ops
from kvstore.backends.file.calls import NeedsWriteTransaction, to_client_error, writable
from kvstore.backends.file.policies import read_policies
from kvstore.backends.file.quotas import check_quotas
from kvstore.backends.file.retired_fences import read_retired_below
from kvstore.backends.local_ops import BatchItem, ReadView, ValidatedOp
from kvstore.backends.store import BatchResults
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.history import Author
from kvstore.cluster.model.locks.state import decode, lock_key
from kvstore.cluster.model.operations import SetAction, is_touch_only
from kvstore.cluster.model.policies import NO_POLICY
from kvstore.cluster.model.requests import ALWAYS
from kvstore.errors import BadRequest, KvstoreError, QuotaExceeded, TooLarge
from kvstore.storage.ballot import NONE, unix_ms_of, version_text
from kvstore.storage.record import Record
from kvstore.storage.shared_file.errors import EntryCorrupt
from kvstore.storage.shared_file.transaction import ReadTransaction, WriteTransaction

SWEEP_MAX = 4
"""The number of expired rows that each operation of a write deletes in passing. It is more than one can add."""
REPLICAS = 1
"""The replica count of a local file, which is reported in results and is the limit for `r` and `w`."""
_RECEIPTS = {level: values.Receipt(level=str(level), n=REPLICAS, needed=1, acks=1) for level in Level}


# -- operations --------------------------------------------------------------------------------------------------------


def run_operations(
    items: Sequence[BatchItem], level: Level, author: Author | None, file: ReadTransaction, now_ms: int, is_batch: bool
) -> BatchResults:
    """Run independent operations in order, and return the result or the error of each.

    Raise NeedsWriteTransaction if `file` is a read transaction and one of the values has expired. Outside a batch,
    raise the error of a policy, so that it is not recorded under the call's idempotency key.
    """
    if isinstance(file, WriteTransaction):
        sweep(file, now_ms, SWEEP_MAX * len(items))
    writer = None
    results: BatchResults = []
    limit = remaining_bytes = limits.BATCH_BYTES_MAX
    for item in items:
        if isinstance(item, KvstoreError):
            results.append(item)
            continue
        try:
            if local_ops.may_change(item.edit):
                writer = writer or _Writer(writable(file), level, now_ms, author)
                result = writer.run(item)
            else:
                result = to_value(item.key, live_record(file, item.key, now_ms), level, now_ms)
        except (BadRequest, QuotaExceeded) as error:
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
        _delete_if_expired(file, key, now_ms)
    record = file.entry(key)
    if record is not None and record.is_expired(now_ms):
        raise NeedsWriteTransaction
    return record


class _Writer:
    """Runs the operations of one transaction that may change a key, under the policies of the file."""

    def __init__(self, file: WriteTransaction, level: Level, now_ms: int, author: Author | None = None) -> None:
        self._file = file
        self._level = level
        self._now_ms = now_ms
        self._author = author
        self.policies = read_policies(file)

    def run(self, operation: ValidatedOp) -> Any:
        """Run a write or a fenced get, and return its result or its error.

        The caller must commit even after an error, because an expired value may have been deleted. Raise BadRequest if
        the key's policy forbids the write, and QuotaExceeded if it does not fit.
        """
        key, edit, _ = operation
        file = self._file
        base = _delete_if_expired(file, key, self._now_ms)
        policy = self.policies.of(key)
        if edit.writes and policy.keep_versions and self._level is not Level.STRONG:
            raise history_needs_strong_error(self.policies.table.source_of(key, "keep_versions") or b"")
        version = file.next_version(self._now_ms) if edit.writes else NONE
        # A put or a delete needs only the header of the old row, so it can replace a large or corrupt value cheaply.
        if not isinstance(edit.action, SetAction):
            base = file.entry(key)
        elif edit.fence is None and edit.condition is ALWAYS and policy == NO_POLICY:
            return self._overwrite(key, edit.action, edit.ttl_ms, base, version)
        view = _view(file, version, self._now_ms, self._level)
        result, record = local_ops.evaluate_operation(key, edit, base, view, "written" if edit.writes else "read")
        if record is not None:
            self.policies.check_size(operation, record, self._author)
            self.check_quotas([operation], {key: record})
            self.put([operation], {key: record}, version)
        return result

    def check_quotas(self, operations: Sequence[ValidatedOp], records: Mapping[bytes, Record]) -> None:
        if self.policies.quotas:
            resized = {key: records[key] for key, edit, _ in operations if key in records and not is_touch_only([edit])}
            check_quotas(self._file, self.policies, resized, self._now_ms, self._author)

    def put(self, operations: Sequence[ValidatedOp], records: Mapping[bytes, Record], version: int) -> None:
        """Store changed records, and add those that have the new `version` to the histories of their keys."""
        written = {}
        for key, record in records.items():
            if record.version == version:
                written[key] = record
            else:  # A read has stored its fencing token, which is not a change for the history.
                self._file.put(key, record)
        self.policies.put(self._file, written, self._now_ms, self._author, operations)

    def _overwrite(
        self, key: bytes, action: SetAction, ttl_ms: int, base: Record | None, version: int
    ) -> values.Written:
        """Run a put or a delete that has no condition, no fencing token and no policy.

        Such a write cannot fail. Skipping the general evaluation saves a large batch about a quarter of its processor
        time.
        """
        expires_at_ms = ttl_ms and self._now_ms + ttl_ms
        fences = None if base is None else base.fences
        self._file.put(key, Record(version, version, False, action.value, action.content_type, expires_at_ms, fences))
        level = self._level
        return values.Written(key.decode(), version_text(version), str(level), 1, REPLICAS, _RECEIPTS[level])


def run_transaction(
    operations: Sequence[ValidatedOp], author: Author | None, file: WriteTransaction, now_ms: int
) -> list[Any]:
    """Run a transaction. Return one result per operation, or only the error that aborted the transaction.

    Expired values stay deleted in both cases. Raise EntryCorrupt if a row that the transaction reads is corrupt,
    and TooLarge or QuotaExceeded if it exceeds a limit of a policy.
    """
    sweep(file, now_ms, SWEEP_MAX * len(operations))
    for key in {operation.key for operation in operations}:
        _delete_if_expired(file, key, now_ms)
    view = _view(file, file.next_version(now_ms), now_ms, Level.STRONG)
    if not any(local_ops.may_change(operation.edit) for operation in operations):
        return local_ops.evaluate(operations, view)[0]
    writer = _Writer(file, Level.STRONG, now_ms, author)
    results, changed = local_ops.evaluate(operations, view, writer.policies.check_size)
    writer.check_quotas(operations, changed)
    writer.put(operations, changed, view.version)
    return results


def to_value(key: bytes, record: Record | None, level: Level, now_ms: int) -> values.Value | None:
    """Convert a record that has not expired to the result of a get."""
    if record is None or record.value is None:
        return None
    receipt = _RECEIPTS[level]
    if level is not Level.STRONG:
        receipt = replace(receipt, age=max(0, now_ms - unix_ms_of(record.version)) / 1000)
    version = version_text(record.version)
    return values.Value(key.decode(), record.value, version, record.content_type, expires_in_s(record, now_ms), receipt)


def _view(file: ReadTransaction, version: int, now_ms: int, level: Level) -> ReadView:
    return ReadView(
        file.entry,
        lambda name: decode(file.register(lock_key(name)).value),
        lambda: read_retired_below(file),
        version,
        now_ms,
        _RECEIPTS[level],
    )


# -- expiry ------------------------------------------------------------------------------------------------------------


def _delete_if_expired(file: WriteTransaction, key: bytes, now_ms: int) -> Record | None:
    """Delete the key's value if it has expired, and return the key's remaining metadata. Fencing tokens are kept."""
    header = file.header(key)
    if header is not None and header.is_expired(now_ms):
        header = header.as_tombstone()
        file.put(key, header)
    return header


def sweep(file: ReadTransaction, now_ms: int, limit: int) -> list[bytes]:
    """Delete up to `limit` expired values, and return their keys. Raises NeedsWriteTransaction."""
    keys = file.expired(now_ms, limit)
    for key in keys:
        with suppress(EntryCorrupt):  # A corrupt row is reported to the caller that requests its key.
            _delete_if_expired(writable(file), key, now_ms)
    return keys
