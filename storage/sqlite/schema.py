"""The tables, PRAGMA settings and SQL statements of a node's database.

A row of `records` is a promise without a record (ballot 0), a tombstone (ballot above 0, value NULL) or a value. The
value comes after all header columns, so a large value is stored on overflow pages that a scan of headers never reads.
`records` is a rowid table, because a WITHOUT ROWID table would move the values whenever its B-tree is rebalanced.

The column `place` holds the key's hash (keyspace.hash_of), so a partition or a hash tree leaf is one range of hashes.
The hash is derived from the key and no checksum covers it, so code that reads rows by hash compares it with the key. An
update changes neither the hash nor the column `shard`. indexes.py defines that column and the indexes by hash.

If a page splits and its write is lost, it keeps **leftover rows**: earlier copies of the rows that moved to the next
page. A search for a rowid does not find them. A query that reads consecutive rowids does, because SQLite then steps to
the next row instead of searching.

Some stored names differ from the terms in the code: `origin` is the version, `sole` marks an only-copy hint,
`history` holds a record's ancestry and request log, `kept_aside` holds displaced writes, `facts` holds node metadata,
and `folder` describes the data directory.

migrations.py converts a stored database to this layout when it is opened.
"""

import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, NamedTuple

from kvstore.storage.sqlite.indexes import (
    BY_PURGE_TIME,
    HAS_SAME_PURGE_TIME,
    HAS_SAME_SHARD,
    IN_ANY_SHARD,
    IN_INDEX_ORDER,
    IS_DUE_FOR_PURGE,
    MAY_BE_PURGED,
    PURGE_TIME,
    SHARD_COLUMN,
)

SCHEMA_VERSION = 4
"""The schema version of a new database, and the lowest that any release has written. It is in PRAGMA user_version."""

MEMBERS_CHANGED_VERSION = 5
"""The schema version of a database after the cluster's first membership change.

The tables are those of version 4, but the metadata describes a changed membership.

This is the highest version that this release understands, so it rejects newer databases.
"""

APPLICATION_ID = 0x6B767331
"""The PRAGMA application_id ("kvs1" in ASCII) that distinguishes a node's database from other SQLite files."""

WAL_CHECKPOINT_PAGES = 4_000
"""The writer checkpoints the write-ahead log when it has this many 4 KiB pages.

A lower value copies frequently changed pages too often. A higher value makes the pause of a checkpoint noticeable: 16
MiB take about 50 ms on an ordinary SSD.
"""

WAL_CHECKPOINT_COMMITS = 512
"""The writer also checkpoints after this many commits, so that small commits soon overwrite the log from its start.

A sync costs more while the file grows, because the file system must store its new size and blocks.
"""

PAGE_BYTES = 4_096

WAL_BYTES_MAX = 64 * 1024 * 1024
"""Above this size, the write-ahead log is emptied even if the writer has to wait for running queries.

Overlapping queries could otherwise make the log grow forever. The log file is also cut to this size after a burst.
"""

WAL_CHECK_INTERVAL_PAGES = 64
"""The writer decides whether a checkpoint is due each time the write-ahead log has grown by this many pages."""

READERS_WAIT_MS = 50
"""How long a checkpoint waits for readers, while all writes are blocked.

This is longer than the node's own queries take, but much shorter than another program's transaction may last.
"""

LOG_INDEX_BYTES = 256 * 1024
"""Disk space allocated at startup for the write-ahead log's index. It is enough for a log of twice WAL_BYTES_MAX."""

BUSY_TIMEOUT_MS = 1_000
"""How long SQLite waits for a lock. The node's connections never conflict, so a timeout means another program writes.
"""

_ORIGIN = "origin         INTEGER NOT NULL,"
_RECORD_COLUMNS = """
    ballot         INTEGER NOT NULL,
    {origin}
    weak           INTEGER NOT NULL,
    content_type   BLOB    NOT NULL,
    expires_at_ms  INTEGER NOT NULL,
    fences         BLOB,
    value_checksum INTEGER NOT NULL,
    checksum       INTEGER NOT NULL,
    value          BLOB"""

TABLES = (
    f"""CREATE TABLE records (
    key            BLOB    PRIMARY KEY NOT NULL,
    place          INTEGER NOT NULL,
    promised       INTEGER NOT NULL,{_RECORD_COLUMNS.format(origin=_ORIGIN)}
)""",
    f"""CREATE TABLE kept_aside (
    key            BLOB    NOT NULL,
    origin         INTEGER NOT NULL,{_RECORD_COLUMNS.format(origin="")},
    PRIMARY KEY (key, origin)
)""",
    f"""CREATE TABLE hints (
    number         INTEGER PRIMARY KEY,
    key            BLOB    NOT NULL,
    targets        BLOB    NOT NULL,
    sole           INTEGER NOT NULL,
    hint_checksum  INTEGER NOT NULL,{_RECORD_COLUMNS.format(origin=_ORIGIN)}
)""",
    """CREATE TABLE trees (
    chunk    INTEGER PRIMARY KEY,
    sums     BLOB    NOT NULL,
    checksum INTEGER NOT NULL
)""",
    """CREATE TABLE tree_journal (
    commit_sequence INTEGER PRIMARY KEY,
    changes         BLOB    NOT NULL,
    checksum        INTEGER NOT NULL
)""",
    """CREATE TABLE state_journal (
    slot  INTEGER PRIMARY KEY,
    entry BLOB    NOT NULL
)""",
    """CREATE TABLE facts (
    name     TEXT    PRIMARY KEY NOT NULL,
    value    BLOB    NOT NULL,
    checksum INTEGER NOT NULL
)""",
    """CREATE TABLE folder (
    only_row        INTEGER PRIMARY KEY CHECK (only_row = 1),
    incarnation     TEXT    NOT NULL,
    commit_sequence INTEGER NOT NULL,
    checksum        INTEGER NOT NULL
)""",
)

EXTRA_FIELDS = "history"
"""The stored name of the column with a record's ancestry and request log. It does not hold a key's old values."""
EXTRA_FIELDS_COLUMN = f"{EXTRA_FIELDS} BLOB"
VALUE_AND_EXTRA_FIELDS = f"value, {EXTRA_FIELDS}"
ADDED_COLUMNS = (EXTRA_FIELDS_COLUMN, SHARD_COLUMN)
"""The last columns of `records`. ALTER TABLE adds them, so new and migrated databases store the same definition."""


def add_columns(connection: sqlite3.Connection, columns: Iterable[str]) -> None:
    for column in columns:
        connection.execute(f"ALTER TABLE records ADD COLUMN {column}")


class PragmaSetting(NamedTuple):
    """A required PRAGMA value and its reason. It is read back, because SQLite silently ignores unknown PRAGMAs."""

    name: str
    value: int | str
    reason: str


SHARED_SETTINGS = (
    PragmaSetting("mmap_size", 0, "a disk error in a memory-mapped file would crash the process"),
    PragmaSetting("cell_size_check", 1, "a corrupt page must be detected before the corruption spreads"),
    PragmaSetting("trusted_schema", 0, "a malicious database file must not run functions from its schema"),
)

NEW_FILE_SETTINGS = (PragmaSetting("auto_vacuum", 2, "INCREMENTAL mode can return unused space to the file system"),)
"""Settings that must be applied before the database's first page is written. The file keeps them permanently."""

_BUSY_TIMEOUT = PragmaSetting("busy_timeout", BUSY_TIMEOUT_MS, "a briefly held lock must not fail a query")

WRITER_SETTINGS = (
    *SHARED_SETTINGS,
    _BUSY_TIMEOUT,
    PragmaSetting("journal_mode", "wal", "a write-ahead log needs one fsync per commit and never blocks readers"),
    PragmaSetting("synchronous", 2, "FULL mode syncs the log before a commit returns"),
    PragmaSetting("fullfsync", 1, "on macOS, fsync leaves commits in the drive's cache"),
    PragmaSetting("checkpoint_fullfsync", 1, "on macOS, fsync leaves checkpoints in the drive's cache"),
    PragmaSetting("wal_autocheckpoint", 0, "automatic checkpoints ignore disk errors"),
    PragmaSetting("temp_store", 2, "MEMORY mode can roll back a large statement without a temporary file"),
    PragmaSetting("secure_delete", 0, "overwriting deleted data needs log space, which a full disk does not have"),
    PragmaSetting("journal_size_limit", WAL_BYTES_MAX, "the log file must shrink after a burst of writes"),
)

READER_SETTINGS = (
    *SHARED_SETTINGS,
    _BUSY_TIMEOUT,
    PragmaSetting("query_only", 1, "only one connection may write"),
    PragmaSetting("wal_autocheckpoint", 0, "only one connection may run checkpoints"),
)

NO_BUSY_WAIT = PragmaSetting("busy_timeout", 0, "a query on the event loop must not wait for a lock")


def cache_setting(cache_bytes: int) -> PragmaSetting:
    """Return the PRAGMA that limits a connection's page cache to `cache_bytes`. A negative value means KiB."""
    return PragmaSetting("cache_size", -(cache_bytes // 1024), "memory use must be bounded")


_COLUMNS = (
    "key", "promised", "ballot", "origin", "weak", "content_type", "expires_at_ms",
    "fences", "value_checksum", "checksum", "value",
)  # fmt: skip
_UPSERTED_COLUMNS = (*_COLUMNS, EXTRA_FIELDS, "place")

_HEADER_AFTER_PROMISE = (
    "ballot, origin, weak, content_type, expires_at_ms, fences, value_checksum, checksum, length(value)"
)
_HEADER = f"key, promised, {_HEADER_AFTER_PROMISE}"
SELECT_DISPLACED = f"SELECT key, 0, {_HEADER_AFTER_PROMISE}, value FROM kept_aside"


Statement = tuple[str, Sequence[Any]]
STATEMENT_SIZES = (64, 32, 16, 8, 4, 2, 1)
"""The numbers of rows that one statement can write. Having few sizes keeps every statement in SQLite's cache.

64 hints need 896 parameters, which is below the limit of 999 in older SQLite versions. Larger statements are no faster.
"""


def sql_by_size(statement: Callable[[int], str]) -> dict[int, str]:
    """Build the SQL of a multi-row statement for each supported number of rows, largest first."""
    return {size: statement(size) for size in STATEMENT_SIZES}


def multi_row_statements(sizes: Mapping[int, str], rows: Sequence[Sequence[Any]]) -> Iterator[Statement]:
    """Yield as few multi-row statements as possible that together cover all `rows`."""
    start = 0
    for size, sql in sizes.items():
        while len(rows) - start >= size:
            yield sql, list(chain.from_iterable(rows[start : start + size]))
            start += size


def upsert_records(rows: int) -> str:
    """Return SQL that writes `rows` records with one statement, which releases the GIL only once.

    The first parameter is the shard of all inserted rows. The other parameters are those of
    rows.upsert_parameters, in which 0 stands for NULL. An update changes neither the key hash nor the shard.
    """
    columns = ["shard", *_UPSERTED_COLUMNS]
    values = ["?1", *("nullif(?, 0)" if column in ("fences", EXTRA_FIELDS) else "?" for column in _UPSERTED_COLUMNS)]
    all_values = ", ".join([f"({', '.join(values)})"] * rows)
    on_conflict = _on_conflict("key", _UPSERTED_COLUMNS[1:-1])
    return f"INSERT INTO records ({', '.join(columns)}) VALUES {all_values} {on_conflict}"


def upsert(table: str, columns: Sequence[str], updated: Sequence[str]) -> str:
    """Return SQL that inserts a row, or updates the `updated` columns if a row with the same first column exists."""
    return f"INSERT {_into(table, columns, 1)} {_on_conflict(columns[0], updated)}"


def _on_conflict(unique: str, updated: Sequence[str]) -> str:
    return f"ON CONFLICT ({unique}) DO UPDATE SET {', '.join(f'{column}=excluded.{column}' for column in updated)}"


def _into(table: str, columns: Sequence[str], rows: int) -> str:
    placeholders = f"({', '.join('?' * len(columns))})"
    return f"INTO {table} ({', '.join(columns)}) VALUES {', '.join([placeholders] * rows)}"


SELECT_PROMISE = "SELECT promised, checksum FROM records WHERE key = ?"
RAISE_PROMISE = "UPDATE records SET promised = ?, checksum = ? WHERE key = ?"


def drop_records(keys: int) -> str:
    """Return SQL that deletes the records of `keys` keys, with one parameter per key."""
    return f"DELETE FROM records WHERE key IN ({', '.join('?' * keys)})"


def drop_larger_values(keys: int) -> str:
    """Return SQL that deletes those of `keys` records whose values have more bytes than the last parameter."""
    return f"{drop_records(keys)} AND length(value) > ?"


def select_records(keys: int) -> str:
    """Return SQL that selects the records of `keys` keys, with their values. A repeated key is returned once.

    With several keys, each checksum comes from a search of its own, so that an outdated leftover row fails it.
    """
    searched = ", (SELECT checksum FROM records AS searched WHERE searched.rowid = records.rowid),"
    header = _HEADER if keys == 1 else _HEADER.replace(", checksum,", searched)
    return f"SELECT {header}, {VALUE_AND_EXTRA_FIELDS} FROM records WHERE key IN ({', '.join('?' * keys)})"


def select_headers(keys: int) -> str:
    """Return SQL that selects the records of `keys` keys without reading their values."""
    return f"SELECT {_HEADER} FROM records WHERE key IN ({', '.join('?' * keys)})"


def scan_records(values: bool, bounded: bool) -> str:
    """Return the query that lists records in key order.

    Its parameters are the first key, the exclusive end key (ignored unless `bounded`) and the row limit. With `values`,
    a fourth parameter limits the bytes of values: the result ends with the row that exceeds it. The query derives its
    row count from the values' lengths, so it never reads a value that it does not return.
    """
    in_range = f"FROM records WHERE key >= ?1{' AND key < ?2' if bounded else ''} ORDER BY key"
    if not values:
        return f"SELECT {_HEADER} {in_range} LIMIT ?3"
    sizes = f"(SELECT key, length(value) AS size {in_range} LIMIT ?3)"
    running_total = "total(size) OVER (ORDER BY key ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING)"
    rows_that_fit = (
        f"SELECT count(*) FROM (SELECT {running_total} AS bytes_before FROM {sizes}) WHERE bytes_before <= ?4"
    )
    # Usually all rows fit, and the plain sum shows that much faster than the window function.
    row_limit = f"CASE WHEN (SELECT total(size) FROM {sizes}) <= ?4 THEN ?3 ELSE ({rows_that_fit}) END"
    return f"SELECT {_HEADER}, {VALUE_AND_EXTRA_FIELDS} {in_range} LIMIT {row_limit}"


KEYS = "SELECT key FROM records WHERE key > ? ORDER BY key LIMIT ?"
"""Lists keys through the same index that lookups use, so it returns every key that a lookup can find."""
ARE_NEXT_VALUES_SMALL = """SELECT ifnull(max(size), 0) <= ?3
    FROM (SELECT length(value) AS size FROM records WHERE rowid > ?1 ORDER BY rowid LIMIT ?2)"""
NEXT_ROWIDS = "SELECT max(id), count(*) FROM (SELECT rowid AS id FROM records WHERE rowid > ? ORDER BY rowid LIMIT ?)"
"""Finds the end of the next step of a pass over the table in storage order, and counts the rows of that step."""
LARGE_KEYS = "SELECT key FROM records WHERE rowid > ? AND rowid <= ? AND length(value) > ?"
"""Lists the keys with large values in one such step. SQLite takes a length from the row header, not from the value."""

_BY_HASH = f"FROM records INDEXED BY records_by_place WHERE {IN_ANY_SHARD}"
_IN_WINDOW = f"""{_BY_HASH} place >= ?1 AND place <= coalesce(
    (SELECT place {_BY_HASH} place > ?1 AND place < ?2 ORDER BY place LIMIT 1 OFFSET ?3 - 1), ?2 - 1)"""
"""Selects the start of the hash range [?1, ?2), with at least ?3 rows above the hash ?1 if the range has that many.

The rows of all shards must be sorted together. The subquery finds the last hash of the window in the index alone, and
SQLite leaves each shard at the first entry that is too high. Only the rows in the window are read from the table.
"""

ROWS_BY_HASH = f"""SELECT place, key, promised, ballot, origin, typeof(value) = 'null', expires_at_ms, fences,
    {EXTRA_FIELDS} {_IN_WINDOW} AND (place, key) > (?4, ?5) ORDER BY place, key LIMIT ?3"""
"""Lists rows by key hash, without values. Parameters: start hash, end hash, limit, the hash and key to resume after.

The start hash must not be below the hash to resume after.
"""

HASH_AFTER_ROWS = f"SELECT place {_BY_HASH} place >= ?1 AND place < ?2 ORDER BY place LIMIT 1 OFFSET ?3"
VERSIONS_BY_HASH = f"""SELECT key, ballot, fences {_BY_HASH} place >= ?1 AND place < ?2
    AND typeof(key) = 'blob' AND typeof(ballot) = 'integer' AND ballot > 0"""
"""Lists what the hash trees cover of the records in the hash range [?1, ?2)."""

ESTIMATE_SIZE = f"""SELECT count(*), total(size), max(place) FROM (
    SELECT place, length(key) + coalesce(length(value), 0) AS size {_IN_WINDOW} ORDER BY place LIMIT ?3)"""
"""Counts the first rows of a hash range and sums their sizes. Parameters: start hash, exclusive end hash, row limit."""

LAST_ROW = "SELECT coalesce(max(rowid), 0) FROM records"
NEXT_ROWS = """SELECT min(rowid), max(rowid)
    FROM (SELECT rowid FROM records WHERE rowid >= ? AND rowid < ? ORDER BY rowid LIMIT ?)"""
MOVE_ROWS = f"""UPDATE records SET rowid = rowid + ?
    WHERE rowid BETWEEN ? AND ? AND coalesce(length(value), 0) < {4 * PAGE_BYTES}"""
"""SQL that compacts the table by moving rows to its end, where SQLite fills pages completely.

SQLite does not by itself free a page that is still a third full.

Large values are skipped, because they already have pages of their own.
"""

EXPIRING = """SELECT key, expires_at_ms FROM records
    WHERE key >= ? AND key < ? AND expires_at_ms BETWEEN ? AND ? ORDER BY key LIMIT ?"""

IS_PURGEABLE = "max(ballot, promised) <= ?3 AND (typeof(value) = 'null' OR expires_at_ms < ?4) AND fences IS NULL"
PURGEABLE = f"""SELECT rowid AS id FROM records INDEXED BY records_to_purge
    WHERE {IS_DUE_FOR_PURGE}{MAY_BE_PURGED} AND place >= ?1 AND place < ?2 AND {IS_PURGEABLE} LIMIT ?5"""
"""Lists rows that may be purged. Parameters: start hash, end hash, highest ballot, expiry cutoff in Unix ms, limit."""

EXPIRED = f"""SELECT key, length(value) {BY_PURGE_TIME} AND {PURGE_TIME} >= ?3 AND {PURGE_TIME} < ?4
    AND typeof(key) = 'blob' AND typeof(value) = 'blob' LIMIT ?5"""
COUNT_FENCED = f"SELECT count(*) {BY_PURGE_TIME} AND {PURGE_TIME} IS NULL"
DEAD_FENCED = f"""SELECT {_HEADER} {BY_PURGE_TIME} AND {PURGE_TIME} IS NULL
    AND CASE typeof(value) WHEN 'null' THEN origin <= ?3 ELSE expires_at_ms < ?4 END {IN_INDEX_ORDER} LIMIT ?5"""
"""These three take the parameters of the StorageEngine methods of the same names."""

_DISPLACED_COLUMNS = tuple(column for column in _COLUMNS if column != "promised")
PUT_DISPLACED = f"INSERT OR REPLACE {_into('kept_aside', _DISPLACED_COLUMNS, 1)}"

_HINT_COLUMNS = ("number", "targets", "sole", "hint_checksum", *_DISPLACED_COLUMNS)


def put_hints(rows: int) -> str:
    """Return SQL that writes `rows` hints (writes kept for unreachable replicas). rows.hint_row gives the values."""
    return f"INSERT OR REPLACE {_into('hints', _HINT_COLUMNS, rows)}"


def drop_hints(numbers: int) -> str:
    """Return SQL that deletes `numbers` hints (writes kept for unreachable replicas), with one parameter per hint."""
    return f"DELETE FROM hints WHERE number IN ({', '.join('?' * numbers)})"


SELECT_HINTS = f"""SELECT number, targets, sole, hint_checksum, key, 0, {_HEADER_AFTER_PROMISE}, value
    FROM hints WHERE number > ? ORDER BY number LIMIT ?"""


def put_trees(chunks: int) -> str:
    """Return SQL that writes `chunks` rows of hash tree leaf checksums with one statement."""
    return f"INSERT OR REPLACE {_into('trees', ('chunk', 'sums', 'checksum'), chunks)}"


SELECT_TREES = "SELECT chunk, sums, checksum FROM trees"
SELECT_TREE_JOURNAL = "SELECT commit_sequence, changes, checksum FROM tree_journal ORDER BY commit_sequence"
ADD_TO_TREE_JOURNAL = "INSERT INTO tree_journal (commit_sequence, changes, checksum) VALUES (?, ?, ?)"
CLEAR_TREES = "DELETE FROM trees"
CLEAR_TREE_JOURNAL = "DELETE FROM tree_journal"

SELECT_STATE_JOURNAL = "SELECT slot, entry FROM state_journal ORDER BY slot"
SELECT_JOURNAL_ENTRY = "SELECT entry FROM state_journal WHERE slot = ?"
WRITE_JOURNAL_ENTRY = upsert("state_journal", ("slot", "entry"), ("entry",))
CLEAR_STATE_JOURNAL = "DELETE FROM state_journal"

DROP_DISPLACED = "DELETE FROM kept_aside WHERE key = ? AND origin = ?"
SET_METADATA = "INSERT OR REPLACE INTO facts (name, value, checksum) VALUES (?, ?, ?)"
DROP_METADATA = "DELETE FROM facts WHERE name = ?"
SELECT_METADATA = "SELECT name, value, checksum FROM facts"
SELECT_METADATA_ENTRY = f"{SELECT_METADATA} NOT INDEXED WHERE name = ?"
INSERT_DIRECTORY = "INSERT INTO folder (only_row, incarnation, commit_sequence, checksum) VALUES (1, ?, ?, ?)"
SELECT_DIRECTORY = "SELECT incarnation, commit_sequence, checksum FROM folder"
COUNT_COMMIT = "UPDATE folder SET commit_sequence = ?, checksum = ? WHERE only_row = 1"

DROP_PAGE_CACHE = "PRAGMA shrink_memory"
"""Drops a connection's page cache. Otherwise, corruption on disk stays hidden until another connection commits."""

# The scrub's queries read each row by rowid and check that every index points back to it. The condition on
# typeof(promised) is always true. It forces SQLite to follow the index entry into the table, as a real lookup does.

_KEY_INDEX = "sqlite_autoindex_records_1"
_ROW_IN_KEY_INDEX = f"""(SELECT found.rowid FROM records AS found INDEXED BY {_KEY_INDEX}
    WHERE found.key = looked_at.key AND typeof(found.promised) <> '')"""
_IS_IN_HASH_INDEX = f"""EXISTS (SELECT 1 FROM records AS found INDEXED BY records_by_place
    WHERE {HAS_SAME_SHARD}found.place = looked_at.place AND found.rowid = looked_at.rowid)"""
_IS_IN_PURGE_INDEX = f"""(NOT {MAY_BE_PURGED} OR EXISTS (SELECT 1 FROM records AS found INDEXED BY records_to_purge
    WHERE {HAS_SAME_PURGE_TIME}{MAY_BE_PURGED} AND found.place = looked_at.place AND found.rowid = looked_at.rowid))"""
_SCRUB_SELECT = (
    f"SELECT rowid, {_ROW_IN_KEY_INDEX}, place, {_IS_IN_HASH_INDEX}, {_IS_IN_PURGE_INDEX}, "
    f"{_HEADER}, {VALUE_AND_EXTRA_FIELDS}"
)
_SCRUB_FROM = "FROM records AS looked_at NOT INDEXED WHERE rowid"

FINDABLE_VERSIONS = f"""SELECT key, ballot, fences, typeof(ballot) = 'integer'
    AND rowid IS (SELECT rowid FROM records INDEXED BY {_KEY_INDEX} WHERE key = looked_at.key)
    AND rowid > ifnull((SELECT rowid FROM records WHERE rowid <= looked_at.rowid ORDER BY rowid DESC LIMIT 1, 1), 0)
    FROM records AS looked_at INDEXED BY records_by_place WHERE {IN_ANY_SHARD}place >= ?1 AND place < ?2"""
"""Lists the rows in the hash range [?1, ?2).

The last column is true if a lookup of the key finds a usable row, and that row does not follow leftover rows.
"""
COUNT_LEFTOVER_ROWS = """SELECT count(*) - count(DISTINCT id)
    FROM (SELECT rowid AS id FROM records NOT INDEXED WHERE rowid > ?1 ORDER BY rowid LIMIT ?2 + 256)"""
"""Counts repeated rowids among the next ?2 rows. It reads further, because a step could end among leftover rows."""

SCRUB_RECORDS = f"{_SCRUB_SELECT} {_SCRUB_FROM} > ? ORDER BY rowid LIMIT ?"
SCRUB_RECORD = f"{_SCRUB_SELECT} {_SCRUB_FROM} = ?"
SCRUB_RECORD_WITHOUT_INDEXES = f"SELECT rowid, NULL, place, 0, 0, {_HEADER}, {VALUE_AND_EXTRA_FIELDS} {_SCRUB_FROM} = ?"
ROWIDS_IN_TABLE = f"SELECT rowid, NULL {_SCRUB_FROM} > ? ORDER BY rowid LIMIT ?"
ROWIDS_IN_KEY_INDEX = f"SELECT rowid, key FROM records INDEXED BY {_KEY_INDEX} WHERE rowid > ? ORDER BY rowid LIMIT ?"
KEYS_AND_THEIR_ROWS = f"""SELECT looked_at.key, (SELECT 1 FROM records AS found NOT INDEXED
    WHERE found.rowid = looked_at.rowid)
    FROM records AS looked_at INDEXED BY {_KEY_INDEX} WHERE looked_at.key > ? ORDER BY looked_at.key LIMIT ?"""
KEY_IN_INDEX = f"SELECT key FROM records INDEXED BY {_KEY_INDEX} WHERE rowid = ?"
SCRUB_DISPLACED = f"""SELECT rowid, key, 0, {_HEADER_AFTER_PROMISE}, value
    FROM kept_aside NOT INDEXED WHERE rowid > ? ORDER BY rowid LIMIT ?"""
ADD_RECORDS_WITHOUT_INDEXES = """INSERT INTO sqlite_master
    SELECT 'table', 'unindexed', 'unindexed', rootpage, 'CREATE TABLE unindexed (key)'
    FROM sqlite_master WHERE name = 'records'"""
DELETE_WITHOUT_INDEXES = "DELETE FROM unindexed WHERE rowid = ?"
REMOVE_RECORDS_WITHOUT_INDEXES = "DELETE FROM sqlite_master WHERE name = 'unindexed'"
SET_KEY_HASH = "UPDATE records SET place = ? WHERE rowid = ?"
