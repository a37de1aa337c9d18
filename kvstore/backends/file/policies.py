"""Applies the policies that a shared file stores to its writes, and records each change in the write's transaction.

Policies and histories are internal rows in the cluster's format. Every write reads the policies, so a new policy is in
force for all processes as soon as it is committed.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache

from kvstore.api.failures.policy_errors import size_limit_error
from kvstore.backends.list_cursor import end_of_subtree
from kvstore.backends.local_ops import ValidatedOp
from kvstore.cluster.model.history import HISTORY_PREFIX, Author, History, Writes, history_key
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.operations import AddAction, AppendAction, PatchAction, SetAction, is_touch_only
from kvstore.cluster.model.policies import HISTORY_NEEDS_SPACE, NO_POLICY, POLICIES_KEY, Policy, PolicyTable
from kvstore.errors import DiskFull
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record
from kvstore.storage.shared_file.errors import EntryCorrupt
from kvstore.storage.shared_file.rows import RegisterRow
from kvstore.storage.shared_file.transaction import ReadTransaction, WriteTransaction

SWEEP_HISTORIES = 2
"""The number of histories that each recorded change trims in passing. It is more than the one that a change can add."""
LEFTOVERS_PER_CHANGE = 4
"""How many old pages and values of a history are deleted in passing. A change leaves fewer than that behind."""
_SWEEP_KEY = REGISTER_PREFIX + b"history-sweep"
"""The internal key that stores the name of the history at which the sweep continues."""
WriteScope = Sequence[ValidatedOp] | bytes
"""The operations of a request, or the prefix that it deletes."""


class FilePolicies:
    """The policies of a file at one moment."""

    def __init__(self, stored: bytes | None) -> None:
        self.table = PolicyTable.decode(stored)
        self._prefixes = tuple(self.table.by_prefix)
        self.quotas = self.table.quotas()

    def of(self, key: bytes) -> Policy:
        return self.table.policy_of(key) if key.startswith(self._prefixes) else NO_POLICY

    def check_size(self, operation: ValidatedOp, record: Record, author: Author | None = None) -> None:
        """Raise TooLarge if an operation stores a new value above the key's limit. `record` is the result."""
        key, edit, location = operation
        if (limit := self.of(key).value_bytes_max) and isinstance(
            edit.action, SetAction | AppendAction | AddAction | PatchAction
        ):
            value = edit.action.value if isinstance(edit.action, SetAction) else record.value
            exempt_policies = author.exempt_policies if author else ()
            if len(value or b"") > limit and not self.table.is_size_limit_from(exempt_policies, key):
                raise size_limit_error(self.table.source_of(key, "value_bytes_max") or b"", key, limit, **location)

    def put(
        self,
        file: WriteTransaction,
        records: Mapping[bytes, Record],
        now_ms: int,
        author: Author | None = None,
        operations: Sequence[ValidatedOp] = (),
    ) -> None:
        """Store the results of one transaction, and add them with one time to the histories of their keys."""
        changes = []
        for key, record in records.items():
            if self.of(key).keep_versions:
                history = read_history(file, key)
                try:
                    before = file.entry(key)
                except EntryCorrupt:  # A write may replace a corrupt value, of which nothing is known.
                    before = Record(NONE, NONE, False, b"")
                edits = [edit for other, edit, _ in operations if other == key]
                is_touch = bool(edits) and is_touch_only(edits)
                change, writes = history.prepare_change(before, record, author, is_touch=is_touch)
                write_history(file, writes)
                changes += [change] if change else []
            file.put(key, record)
        time_ms = max([now_ms, *(change.history.last_ms for change in changes)])
        for change in changes:
            key = change.history.key
            writes, has_leftovers = change.finish(time_ms, now_ms, self.table.coverage_of(key), skew_ms=0)
            write_history(file, writes)
            if has_leftovers or change.history.has_leftovers:
                self.tidy(file, read_history(file, key), now_ms, LEFTOVERS_PER_CHANGE)
            self._sweep(file, now_ms)

    def tidy(self, file: WriteTransaction, history: History, now_ms: int, limit: int) -> bool:
        """Trim a stored history, and delete up to `limit` of its leftovers. Return True if none remain."""
        coverage = self.table.coverage_of(history.key)
        kept = history.trimmed(coverage, now_ms)
        if kept.has_leftovers:
            names = file.register_keys(kept.value_prefix, kept.leftovers_end, limit + 1)
            write_history(file, dict.fromkeys(names[:limit]))
            kept = kept if len(names) > limit else kept.cleaned()
        if not (kept.has_leftovers or kept.is_needed(coverage, now_ms)):
            file.drop_register(history_key(history.key))
        elif kept is not history:
            write_history(file, {history_key(history.key): kept.encode()})
        return not kept.has_leftovers

    def _sweep(self, file: WriteTransaction, now_ms: int) -> None:
        """Remove the old entries of the next few keys, which would otherwise stay until those keys are written."""
        first = HISTORY_PREFIX
        with suppress(EntryCorrupt):
            first = file.register(_SWEEP_KEY).value or first
        names = file.register_keys(first, end_of_subtree(HISTORY_PREFIX), SWEEP_HISTORIES + 1)
        for name in names[:SWEEP_HISTORIES]:
            with suppress(EntryCorrupt):  # A corrupt history is reported to the caller that requests its key.
                self.tidy(file, History.decode(b"", file.register(name).value), now_ms, LEFTOVERS_PER_CHANGE)
        file.put_register(_SWEEP_KEY, RegisterRow(names[-1] if len(names) > SWEEP_HISTORIES else None))


_decode_policies = lru_cache(16)(FilePolicies)


def read_policies(file: ReadTransaction) -> FilePolicies:
    return _decode_policies(file.register(POLICIES_KEY).value)


def blame_history(scope: WriteScope, file: ReadTransaction) -> None:
    """Raise a DiskFull that names history, if these operations or the deletion of this prefix would be recorded."""
    policies = read_policies(file)
    if isinstance(scope, bytes):
        is_recorded = policies.table.has_history_under(scope)
    else:
        deleted = [key for key, edit, _ in scope if isinstance(edit.action, SetAction) and edit.action.value is None]
        is_recorded = any(policies.of(key).keep_versions for key in deleted)
    if is_recorded:
        raise DiskFull(f"{HISTORY_NEEDS_SPACE}. Nothing was written.")


def read_history(file: ReadTransaction, key: bytes) -> History:
    return History.decode(key, file.register(history_key(key)).value)


def write_history(file: WriteTransaction, writes: Writes) -> None:
    for name, value in writes.items():
        if value is None:
            file.drop_register(name)
        else:
            file.put_register(name, RegisterRow(value))
