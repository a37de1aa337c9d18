"""Applies the policies that a shared file stores to its writes, and records each change in the write's transaction.

Policies and histories are internal rows in the cluster's format. Every write reads the policies, so a new policy is in
force for all processes as soon as it is committed.
"""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache

from kvstore.api.validation import invalid_parameter
from kvstore.backends.list_cursor import end_of_subtree
from kvstore.backends.local_ops import ValidatedOp
from kvstore.cluster.model.history import HISTORY_PREFIX, History, Writes, history_key
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.operations import AppendAction, SetAction
from kvstore.cluster.model.policies import NO_POLICY, POLICIES_KEY, Policy, PolicyTable
from kvstore.errors import BadRequest, TooLarge
from kvstore.storage.record import Record
from kvstore.storage.shared_file.errors import EntryCorrupt
from kvstore.storage.shared_file.rows import RegisterRow
from kvstore.storage.shared_file.transaction import ReadTransaction, WriteTransaction

SWEEP_HISTORIES = 2
"""The number of histories that each recorded change trims in passing. It is more than the one that a change can add."""
_SWEEP_KEY = REGISTER_PREFIX + b"history-sweep"
"""The internal key that stores the name of the history at which the sweep continues."""


class FilePolicies:
    """The policies of a file at one moment."""

    def __init__(self, stored: bytes | None) -> None:
        self.table = PolicyTable.decode(stored)
        self._prefixes = tuple(self.table.by_prefix)

    def of(self, key: bytes) -> Policy:
        return self.table.policy_of(key) if key.startswith(self._prefixes) else NO_POLICY

    def check_size(self, operation: ValidatedOp, record: Record) -> None:
        """Raise TooLarge if an operation sets or appends a value above the key's limit. `record` is the result."""
        key, edit, location = operation
        if (limit := self.of(key).value_bytes_max) and isinstance(edit.action, SetAction | AppendAction):
            value = edit.action.value if isinstance(edit.action, SetAction) else record.value
            if len(value or b"") > limit:
                detail = f"Value too large: a policy limits {key.decode()!r:.80} to {limit:,} bytes."
                raise TooLarge(f"{detail} Nothing was written.", limit=limit, **location)

    def put(self, file: WriteTransaction, key: bytes, record: Record, now_ms: int) -> None:
        """Store the result of a write, and add it to the key's history if its policy keeps one."""
        if (policy := self.of(key)).keep_versions:
            history = read_history(file, key)
            try:
                before = file.entry(key)
            except EntryCorrupt:  # A put may replace a corrupt value.
                before, history = None, History(key, history.entries, history.is_complete and bool(history.entries))
            write_history(file, history.record_change(before, record, None, policy, now_ms))
            self._sweep(file, now_ms)
        file.put(key, record)

    def _sweep(self, file: WriteTransaction, now_ms: int) -> None:
        """Remove the old entries of the next few keys, which would otherwise stay until those keys are written."""
        first = HISTORY_PREFIX
        with suppress(EntryCorrupt):
            first = file.register(_SWEEP_KEY).value or first
        names = file.register_keys(first, end_of_subtree(HISTORY_PREFIX), SWEEP_HISTORIES + 1)
        for name in names[:SWEEP_HISTORIES]:
            with suppress(EntryCorrupt):  # A corrupt history is reported to the caller that requests its key.
                history = History.decode(b"", file.register(name).value)
                if (kept := history.trimmed(self.of(history.key), now_ms)) is not history:
                    write_history(file, history.writes_to_keep(kept))
        file.put_register(_SWEEP_KEY, RegisterRow(names[-1] if len(names) > SWEEP_HISTORIES else None))


_decode_policies = lru_cache(16)(FilePolicies)


def read_policies(file: ReadTransaction) -> FilePolicies:
    return _decode_policies(file.register(POLICIES_KEY).value)


def read_history(file: ReadTransaction, key: bytes) -> History:
    return History.decode(key, file.register(history_key(key)).value)


def write_history(file: WriteTransaction, writes: Writes) -> None:
    for name, value in writes.items():
        if value is None:
            file.drop_register(name)
        else:
            file.put_register(name, RegisterRow(value))


def needs_strong_error() -> BadRequest:
    reason = "a policy keeps the history of these keys, so they accept only strong writes; nothing was written"
    return invalid_parameter("consistency", reason)
