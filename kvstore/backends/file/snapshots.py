"""Reads the pages of a snapshot listing from a shared file.

A file keeps no old versions, and a reader blocks all writers. A page of a snapshot is therefore as large as writers can
tolerate, and a snapshot of several pages succeeds only if the file does not change between them.
"""

from collections.abc import Callable
from contextlib import closing

from kvstore.backends import snapshots
from kvstore.backends.file import listing
from kvstore.backends.list_cursor import ListCursor
from kvstore.backends.store import Snapshot
from kvstore.storage.shared_file.rows import EXPIRES_AT, verified_row
from kvstore.storage.shared_file.transaction import ReadTransaction
from kvstore.storage.sqlite.rows import SIZE, SqlRow
from kvstore.values import ListPage

ROWS_MAX = 100_000
"""The most keys that one transaction reads. Writers wait for it, for up to about half a second."""
VALUE_BYTES_MAX = 64 << 20
"""The size of the values after which a transaction ends, for the same reason."""


def join(snapshot: Snapshot, first_page_id: str, file: ReadTransaction, wall_ms: Callable[[], int]) -> int:
    """Start a snapshot, or raise `snapshot-gone` if a write or an expiry has ended it. Return the current time.

    `first_page_id` is empty for the first page, also when its transaction is repeated.
    """
    version = file.last_version()  # The first read locks the file, so it must precede the reading of the clock.
    now_ms = wall_ms()
    current_id = f"{version} {file.next_expiry_ms(now_ms)}"
    if first_page_id not in ("", current_id):
        raise snapshots.gone_error(
            "The file changed during the listing. While a file is being written, a snapshot can have at most "
            f"{ROWS_MAX:,} keys and {VALUE_BYTES_MAX >> 20} MiB of values.",
            None if file.expired(now_ms, 1) else ROWS_MAX,  # Many expired keys also end a page, but only once.
        )
    snapshot.id = current_id
    snapshot.last_version = version
    return now_ms


def page(
    file: ReadTransaction, now_ms: int, cursor: ListCursor, limit: int, with_values: bool
) -> Callable[[], ListPage]:
    """Read the next page, and return a function that builds its entries after the transaction has ended."""
    limit = min(limit, ROWS_MAX)
    rows = None if cursor.delimiter else _live_rows(file, now_ms, cursor, limit, with_values)
    if rows is None:
        built = listing.page(file, now_ms, cursor, limit, with_values, VALUE_BYTES_MAX)
        return lambda: built
    if rows:
        cursor.pass_item(verified_row(rows[-1])[0])
    next_after = cursor.next if file.has_keys(cursor.first, cursor.end) else None
    return lambda: ListPage(tuple(listing.to_entry(verified_row(row), with_values, now_ms) for row in rows), next_after)


def _live_rows(
    file: ReadTransaction, now_ms: int, cursor: ListCursor, limit: int, with_values: bool
) -> list[SqlRow] | None:
    """Return the rows of a page without verifying them, or None if a row needs the handling of a plain listing."""
    rows = []
    size = 0
    found = file.unverified_rows(cursor.first, cursor.end, values=with_values, reverse=cursor.is_reverse)
    with closing(found):
        for row in found:
            if not isinstance(row[EXPIRES_AT], int) or 0 < row[EXPIRES_AT] <= now_ms:
                return None
            rows.append(row)
            size += row[SIZE] if with_values else 0
            if len(rows) == limit or size >= VALUE_BYTES_MAX:
                break
    return rows
