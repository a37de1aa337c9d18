"""The two indexes that find rows by key hash, and the SQL conditions that queries need to use them.

Rows are written in key order, which is a random order of their hashes. An index on the hash alone would therefore add
one page to the write-ahead log for every row. Both indexes start with a column that keeps the entries of one
transaction on few pages:

    records_by_place   (shard, hash). Rows that are inserted at about the same time share a shard.
    records_to_purge   (hash bucket, purge time, hash). New entries go to the end of their bucket, and garbage
                       collection reads only the entries that are old enough.
"""

import sqlite3

from kvstore.storage.ballot import COUNTER_BITS, EPOCH_MS, NODE_ID_BITS
from kvstore.storage.keyspace import HASH_BITS

SHARDS = 256
"""The number of values of the `shard` column. It is part of the file format, and must be a power of two.

A query by hash searches the index once for each shard. With fewer shards, each would span too many pages in a table of
ten million rows.
"""
ROWS_PER_SHARD = 4_096
"""The writer moves on to the next shard after this many rows. Their index entries fill about 20 pages."""

_BUCKET_BITS = 6
"""The purge index has 64 hash buckets, so that each partition of a cluster with the default settings has its own."""
_BUCKET_SHIFT = HASH_BITS - _BUCKET_BITS

MAY_BE_PURGED = "(value IS NULL OR expires_at_ms > 0)"
"""The SQL condition for rows that garbage collection may purge: tombstones, values with a TTL, and rows without a
record.

A query must repeat this exact text, or SQLite does not use the partial index. It is part of the stored index
definition, so it must not change.
"""


def _purge_time(row: str = "") -> str:
    """Return the SQL expression for the Unix time in ms from which a row may be purged. `row` prefixes the columns.

    The time is NULL for a row with fencing tokens, whose purge depends on its locks. It leaves out the promise, so that
    raising a promise on a full disk does not move an index entry.
    """
    written_ms = f"({row}ballot >> {COUNTER_BITS + NODE_ID_BITS}) + {EPOCH_MS}"
    expiry_ms = f"CASE typeof({row}value) WHEN 'null' THEN 0 ELSE {row}expires_at_ms END"
    return f"(CASE WHEN {row}fences IS NULL THEN max({written_ms}, {expiry_ms}) END)"


SHARD_COLUMN = "shard INTEGER NOT NULL DEFAULT 0"

INDEXES = {
    "records_by_place": "CREATE INDEX records_by_place ON records (shard, place)",
    "records_to_purge": (
        f"CREATE INDEX records_to_purge ON records (place >> {_BUCKET_SHIFT}, {_purge_time()}, place) "
        f"WHERE {MAY_BE_PURGED}"
    ),
}

PLANNER_STATISTICS = (
    "ANALYZE sqlite_master",  # This creates the table sqlite_stat1 without reading any records.
    "DELETE FROM sqlite_stat1",
    "INSERT INTO sqlite_stat1 VALUES ('records', 'records_by_place', '1000000 4000 1')",
)
"""Statements that tell SQLite's query planner that there are few shards.

Stored databases have these statistics, so a new one needs them too to get the same query plans.
"""

IN_ANY_SHARD = f"shard IN ({', '.join(map(str, range(SHARDS)))}) AND "
"""The start of a WHERE clause that searches `records_by_place` for a range of hashes."""

_BUCKETS = ", ".join(f"({bucket})" for bucket in range(1 << _BUCKET_BITS))
_IN_BUCKETS = (
    f"place >> {_BUCKET_SHIFT} IN (SELECT column1 FROM (VALUES {_BUCKETS}) "
    f"WHERE column1 BETWEEN ?1 >> {_BUCKET_SHIFT} AND (?2 - 1) >> {_BUCKET_SHIFT})"
)
PURGE_TIME = _purge_time()
BY_PURGE_TIME = f"""FROM records INDEXED BY records_to_purge
    WHERE {_IN_BUCKETS} AND {MAY_BE_PURGED} AND place >= ?1 AND place < ?2"""
"""The middle of a query that searches the hashes [?1, ?2) in `records_to_purge`. A condition on PURGE_TIME follows."""
IN_INDEX_ORDER = f"ORDER BY place >> {_BUCKET_SHIFT}, place"
IS_DUE_FOR_PURGE = f"{_IN_BUCKETS} AND {PURGE_TIME} <= max((?3 >> {COUNTER_BITS + NODE_ID_BITS}) + {EPOCH_MS}, ?4) AND "
"""The start of a WHERE clause that searches `records_to_purge`. It uses the parameters of schema.PURGEABLE."""

HAS_SAME_SHARD = f"found.shard = looked_at.shard AND looked_at.shard & {SHARDS - 1} = looked_at.shard AND "
"""The start of a WHERE clause that finds the row `looked_at` in `records_by_place`, unless its shard is invalid."""

HAS_SAME_PURGE_TIME = (
    f"found.place >> {_BUCKET_SHIFT} = looked_at.place >> {_BUCKET_SHIFT} "
    f"AND {_purge_time('found.')} IS {_purge_time('looked_at.')} AND "
)
"""The start of a WHERE clause that finds the row `looked_at` in `records_to_purge`."""

RESET_INVALID_SHARD = f"UPDATE records SET shard = 0 WHERE rowid = ? AND NOT coalesce(shard & {SHARDS - 1} = shard, 0)"


def create_indexes(connection: sqlite3.Connection) -> None:
    """Create or replace the indexes, as part of the caller's transaction."""
    for name in INDEXES:
        connection.execute(f"DROP INDEX IF EXISTS {name}")
    for statement in (*INDEXES.values(), *PLANNER_STATISTICS):
        connection.execute(statement)
