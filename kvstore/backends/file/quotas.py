"""Enforces the quotas of a shared file. A write is checked in its own transaction, so the check is exact."""

from collections.abc import Iterable, Mapping

from kvstore.api.failures.error_mapping import quota_error
from kvstore.backends.file.policies import FilePolicies, read_history
from kvstore.cluster.model.coverage import FOREVER
from kvstore.cluster.model.history import HISTORY_PREFIX, Author, History, history_prefix
from kvstore.cluster.model.quotas import Usage, change_of, excess_of, growth_of, history_parts
from kvstore.storage.record import Record
from kvstore.storage.shared_file.errors import EntryCorrupt
from kvstore.storage.shared_file.transaction import ReadTransaction, WriteTransaction


def check_quotas(
    file: WriteTransaction, policies: FilePolicies, records: Mapping[bytes, Record], now_ms: int, author: Author | None
) -> None:
    """Raise QuotaExceeded unless the new values of one request fit. Their keys must have no expired values."""
    changes = []
    for key, record in records.items():
        if (policy := policies.of(key)).has_quota:
            before, after = file.value_size(key), None if record.value is None else len(record.value)
            if not (before == after and author and author.is_registration):
                history = read_history(file, key) if policy.keep_versions else History(key)
                changes.append((key, change_of(history, before, after, policy, now_ms)))
    if growth := growth_of(changes, policies.quotas, author):
        update_sums(file, policies, now_ms)
    for prefix, added in growth.items():
        quota, stored = policies.quotas[prefix], Usage(*file.quota_sums.stored(prefix))
        is_near_limit = excess_of(prefix, quota, stored, added) is not None  # Only then do expired values matter.
        if is_near_limit and (excess := excess_of(prefix, quota, _live_usage(file, prefix, now_ms), added)):
            raise quota_error(excess)


def read_usage(
    file: ReadTransaction, policies: FilePolicies, prefixes: Iterable[bytes], now_ms: int
) -> dict[bytes, Usage]:
    """Return the usage of these quotas. If the file has no sums for a quota, it is missing until the next write."""
    counted_prefixes = file.quota_sums.prefixes() & policies.quotas.keys() & set(prefixes)
    usage = {prefix: _live_usage(file, prefix, now_ms) for prefix in counted_prefixes}
    for name, counted in file.quota_sums.due_histories(now_ms) if usage else ():
        key, size, _ = _measure_history(file, policies, name, now_ms)
        for prefix in filter(key.startswith, usage) if key else ():
            usage[prefix] += Usage(0, size - counted)
    return usage


def _live_usage(file: ReadTransaction, prefix: bytes, now_ms: int) -> Usage:
    return Usage(*file.quota_sums.stored(prefix)) - Usage(*file.quota_sums.expired(prefix, now_ms))


def update_sums(file: WriteTransaction, policies: FilePolicies, now_ms: int) -> None:
    """Count new quotas, and the histories that have changed or aged."""
    if file.quota_sums.prefixes() != policies.quotas.keys():
        file.quota_sums.track({prefix: history_prefix(prefix) for prefix in policies.quotas}, HISTORY_PREFIX)
    for name, _ in file.quota_sums.due_histories(now_ms) if policies.quotas else ():
        file.quota_sums.set_history(name, *_measure_history(file, policies, name, now_ms))


def _measure_history(
    file: ReadTransaction, policies: FilePolicies, name: bytes, now_ms: int
) -> tuple[bytes | None, int, int]:
    """Return the key of a history, its size, and the time at which that size next falls."""
    try:
        history = History.decode(b"", file.register(name).value)
    except EntryCorrupt:  # A corrupt history is reported to the caller that requests its key.
        return None, 0, FOREVER
    policy = policies.of(history.key)
    parts = [part for part in history_parts(history, policy.keep_versions, policy.keep_for_ms) if part[1] > now_ms]
    return history.key, sum(size for size, _ in parts), min((until_ms for _, until_ms in parts), default=FOREVER)
