"""Lists, counts and deletes ranges of keys in a shared file, inside a transaction that the caller has opened.

As in entries.py, an expired value is deleted from the file before it is reported as absent. The functions that take a
read transaction raise NeedsWriteTransaction when they meet one.
"""

from contextlib import closing

from kvstore.api.failures.policy_errors import history_needs_strong_error
from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.api.parsers.durations import seconds_until
from kvstore.backends.file.calls import writable
from kvstore.backends.file.policies import read_policies
from kvstore.backends.list_cursor import ListCursor
from kvstore.backends.store import PageCount
from kvstore.cluster.model.consistency import Level
from kvstore.storage.ballot import version_text
from kvstore.storage.shared_file.rows import CONTENT_TYPE, EXPIRES_AT, VERSION, is_expired, tombstone_of
from kvstore.storage.shared_file.transaction import ReadTransaction, WriteTransaction
from kvstore.storage.sqlite.rows import SIZE, SqlRow
from kvstore.values import Entry, ListPage, common_prefix_entry

PAGE_VALUE_BYTES_MAX = 4 << 20
"""A page of a listing ends once its values reach this size, which bounds the memory that the page needs."""
DELETED_ROWS_MAX = 20_000
"""The most keys that one transaction deletes. Other processes wait for it, for about a tenth of a second."""
RECORDED_ROWS_MAX = 128
"""The most keys with history that one transaction deletes, because it may have to copy the value of each."""
COUNTED_ROWS_MAX = 20_000
"""The most keys that one transaction counts. Writers wait for it, for about a twentieth of a second."""


def page(
    file: ReadTransaction, now_ms: int, cursor: ListCursor, limit: int, with_values: bool, value_bytes_max: int
) -> ListPage:
    """Return the next page of a listing. The page ends early, and may be empty, after many expired keys."""
    entries: list[Entry] = []
    size = 0
    deletions_left = _deleted_rows_max(file)

    def is_full() -> bool:
        has_reached_a_limit = len(entries) == limit or size >= value_bytes_max or deletions_left <= 0
        return has_reached_a_limit and cursor.after is not None

    while not (is_full() or cursor.is_done):  # Each round reads up to the next subtree, which the next round skips.
        expired: list[SqlRow] = []
        with closing(file.rows(cursor.first, cursor.end, values=with_values, reverse=cursor.is_reverse)) as rows:
            for row in rows:
                key = row[0]
                if is_expired(row, now_ms):
                    file = writable(file)
                    expired.append(row)
                    deletions_left -= 1
                    cursor.pass_expired(key)
                elif (common := cursor.common_prefix(key)) is not None:
                    entries.append(common_prefix_entry(common.decode()))
                    cursor.pass_item(common)
                    break
                else:
                    entries.append(to_entry(row, with_values, now_ms))
                    cursor.pass_item(key)
                size += row[SIZE] if with_values else 0
                if is_full():
                    break
            else:
                cursor.pass_range(cursor.first, cursor.end)
        if expired:
            writable(file).delete_rows(expired, now_ms, only_expired=True)
    return ListPage(tuple(entries), cursor.next if file.has_keys(cursor.first, cursor.end) else None)


def count_page(file: ReadTransaction, now_ms: int, cursor: ListCursor, rows_max: int) -> PageCount:
    """Count the next keys of a range. The page ends early once it has deleted many expired keys."""
    expired_limit = _deleted_rows_max(file) if isinstance(file, WriteTransaction) else 1
    count, expired, last_key = file.count(cursor.first, cursor.end, rows_max, now_ms, expired_limit)
    if expired:
        writable(file).delete_rows(expired, now_ms, only_expired=True)
    return count, None if last_key is None else last_key.decode()


def delete_page(
    prefix: bytes, cursor: ListCursor, level: Level, is_repeatable: bool, file: WriteTransaction, now_ms: int
) -> list[int | str | None]:
    """Delete the next keys of a range. Return the number deleted, and the `after` of the next page.

    With `is_repeatable`, a page without history has the same size in every attempt, as an idempotency key requires.
    """
    policies = read_policies(file)
    has_history = policies.table.has_history_under(prefix)
    if has_history and level is not Level.STRONG:
        raise history_needs_strong_error(min(policies.table.history_limits_under(prefix)))
    limit = LIST_LIMIT_MAX if is_repeatable else _deleted_rows_max(file)
    plain: list[SqlRow] = []
    recorded: list[SqlRow] = []
    next_after = None
    with closing(file.rows(cursor.first, cursor.end)) as rows:
        for count, row in enumerate(rows, 1):
            is_recorded = has_history and policies.of(row[0]).keep_versions and not is_expired(row, now_ms)
            (recorded if is_recorded else plain).append(row)
            if count == limit or len(recorded) == RECORDED_ROWS_MAX:
                next_after = row[0].decode() if file.has_keys(row[0] + b"\0", cursor.end) else None
                break
    for row in recorded:
        policies.put(file, {row[0]: tombstone_of(row, file.next_version(now_ms))}, now_ms)
    file.delete_rows(plain, now_ms, only_expired=False)
    return [len(recorded) + sum(not is_expired(row, now_ms) for row in plain), next_after]


def to_entry(row: SqlRow, with_value: bool, now_ms: int) -> Entry:
    content_type = row[CONTENT_TYPE].decode("utf-8", "surrogatepass")
    value = row[SIZE + 1] if with_value else None
    left_s = seconds_until(row[EXPIRES_AT], now_ms)
    return Entry(row[0].decode(), version_text(row[VERSION]), row[SIZE], content_type, value, left_s)


def _deleted_rows_max(file: ReadTransaction) -> int:
    """Return how many keys one transaction may delete. In a watched file, they must not overflow the change log."""
    return LIST_LIMIT_MAX if isinstance(file, WriteTransaction) and file.changes.is_enabled else DELETED_ROWS_MAX
