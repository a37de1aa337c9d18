"""The SQL that lists the sizes of rows, for a node and for a shared file. It reads no values and verifies nothing."""

from collections.abc import Sequence
from io import BytesIO

from kvstore.storage.ranges import KeyRange
from kvstore.storage.row_sizes import NO_VALUE, SizeBlock
from kvstore.storage.sqlite.ranges.columns import bytes_of, concatenated, numbers_of
from kvstore.storage.sqlite.rows import SqlRow


def sizes_query(
    table: str, ranges: Sequence[KeyRange], limit: int, expiry: str = "expires_at_ms"
) -> tuple[str, tuple[bytes | int, ...]]:
    """Return a query and its parameters. size_block_of() decodes its only row."""
    if len(ranges) == 1:
        source = f"{table} WHERE key >= ? AND key < ? ORDER BY key"
    else:
        bounds = ", ".join(["(?, ?)"] * len(ranges))
        source = f"(VALUES {bounds}) AS wanted CROSS JOIN {table} ON key >= wanted.column1 AND key < wanted.column2"
    sql = f"""SELECT {concatenated("key", separator=b"")}, group_concat(length(key)),
        group_concat(ifnull(size, {NO_VALUE})), group_concat(ifnull(CAST(expiry AS INTEGER), 0))
        FROM (SELECT key, length(value) AS size, {expiry} AS expiry FROM {source} LIMIT ?)"""
    return sql, (*(bound for keys in ranges for bound in (keys.start, keys.end)), limit)


def size_block_of(result: SqlRow, limit: int) -> SizeBlock:
    key_lengths, sizes, expiries_ms = map(numbers_of, result[1:])
    keys = map(BytesIO(bytes_of(result[0])).read, key_lengths)
    return SizeBlock.of(list(zip(keys, sizes, expiries_ms, strict=True)), limit)
