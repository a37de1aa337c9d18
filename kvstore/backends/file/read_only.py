"""Reads a shared file without changing a byte of it, for `kvstore copy`."""

from collections.abc import Sequence
from contextlib import closing

from kvstore import values
from kvstore.backends.file import entries, listing
from kvstore.backends.file.store import FileStore
from kvstore.backends.list_cursor import ListCursor
from kvstore.backends.store import BatchResults, CallOptions, PageCount
from kvstore.cluster.model.consistency import Level
from kvstore.storage.shared_file.rows import is_expired
from kvstore.storage.shared_file.transaction import ReadTransaction
from kvstore.storage.sqlite.rows import SIZE


class ReadOnlyFileStore(FileStore):
    """A file whose plain listings, counts and batches of reads pass over expired keys, which FileStore would delete."""

    async def page(self, prefix: str, after: str | None, limit: int, options: CallOptions) -> values.ListPage:
        cursor = ListCursor(prefix, after)

        def read(file: ReadTransaction, now_ms: int) -> values.ListPage:
            found: list[values.Entry] = []
            size = 0
            with closing(file.rows(cursor.first, cursor.end, values=options.with_values)) as rows:
                for visited, row in enumerate(rows, 1):
                    if not is_expired(row, now_ms):
                        found.append(listing.to_entry(row, options.with_values, now_ms))
                        size += row[SIZE] if options.with_values else 0
                    if (
                        len(found) == limit
                        or size >= listing.PAGE_VALUE_BYTES_MAX
                        or visited == listing.COUNTED_ROWS_MAX
                    ):
                        return values.ListPage(tuple(found), row[0].decode())
            return values.ListPage(tuple(found), None)

        return await self._read_page(read, options)

    async def count_page(self, prefix: str, after: str | None, options: CallOptions) -> PageCount:
        cursor = ListCursor(prefix, after)
        rows_max = listing.COUNTED_ROWS_MAX
        count, _, last_key = await self._read_page(
            lambda file, now_ms: file.count(cursor.first, cursor.end, rows_max, now_ms, rows_max), options
        )
        return count, None if last_key is None else last_key.decode()

    async def batch(self, operations: Sequence[values.BatchStep], options: CallOptions) -> BatchResults:
        assert all(isinstance(operation, values.Get) for operation in operations)

        def get(file: ReadTransaction, key: bytes, now_ms: int) -> values.Value | None:
            record = file.entry(key)
            return (
                None
                if record is None or record.is_expired(now_ms)
                else entries.to_value(key, record, Level.STRONG, now_ms)
            )

        return await self._read_page(
            lambda file, now_ms: [get(file, operation.key.encode(), now_ms) for operation in operations], options
        )
