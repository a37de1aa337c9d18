"""The data folder's SQLite schema: tables, settings with their reasons, and how a file is known to be ours.

The value follows all header columns of a row, so that a large one lies on overflow pages that a scan of headers never
reads. `records` is a rowid table: as a B-tree of its own, keyed by the key, it would drag values through every
rebalancing of the key's tree.

A row of `records` is one of three: a promise alone (ballot 0), a tombstone (ballot above 0, value NULL) or a value.

`place` says where the key lies in the key space (keyspace.hash_of), so that a partition or a leaf of a hash tree is a
range of an index. It follows from the key, as an index does: no checksum covers it, and whoever reads rows by it
compares it with the key. An update leaves it alone, and with it its index.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

SCHEMA_VERSION = 4
"""Kept in PRAGMA user_version."""

MEMBERS_CHANGED_VERSION = 5
"""The same tables, once members have changed (engine.MOVED_FACT). A newer one is refused: what it means is not known
here."""

OLDEST_VERSION = 2
"""It has no journal of states, version 3 one that grew and shrank; both are given today's. Version 1 is refused: its
nodes spread keys over partitions in another way, so that a row would be on the wrong nodes."""

APPLICATION_ID = 0x6B767331
"""Kept in PRAGMA application_id, "kvs1" in ASCII: tells our files from other programs' SQLite databases."""

WAL_CHECKPOINT_PAGES = 4_000
"""The log is copied into the database after this many 4 KiB pages. Fewer copy a hot page too often; more make the
pause of one checkpoint felt (16 MiB are about 50 ms on an ordinary SSD)."""

PAGE_BYTES = 4_096

WAL_BYTES_MAX = 64 * 1024 * 1024
"""Past this size the log is emptied even if that means to wait for the readers of the moment, who would else let it
grow for as long as there always is one. Also what is left of the file after a burst."""

WAL_CHECK_INTERVAL_PAGES = 64
"""The log is looked at when it has grown by so much."""

READERS_WAIT_MS = 50
"""How long it waits for them, and all writes with it: longer than a query of ours, and not for as long as somebody
else's transaction may last."""

LOG_INDEX_BYTES = 256 * 1024
"""Room that is taken for the log's index at the start: enough for a log of twice WAL_BYTES_MAX."""

BUSY_TIMEOUT_MS = 1_000
"""How long SQLite waits for its own locks: ours never collide, so reaching it means that a stranger writes."""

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

MAY_BE_PURGED = "(value IS NULL OR expires_at_ms > 0)"
"""A tombstone, a promise alone, a value that expires: as the index says it, word for word, or it is not used."""

STATE_JOURNAL = """CREATE TABLE state_journal (
    slot  INTEGER PRIMARY KEY,
    entry BLOB    NOT NULL
)"""

TABLES = (
    f"""CREATE TABLE records (
    key            BLOB    PRIMARY KEY NOT NULL,
    place          INTEGER NOT NULL,
    promised       INTEGER NOT NULL,{_RECORD_COLUMNS.format(origin=_ORIGIN)}
)""",
    "CREATE INDEX records_by_place ON records (place)",
    f"CREATE INDEX records_to_purge ON records (place) WHERE {MAY_BE_PURGED}",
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
    STATE_JOURNAL,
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

HISTORY_COLUMN = "history BLOB"
ADD_HISTORY_COLUMN = f"ALTER TABLE records ADD COLUMN {HISTORY_COLUMN}"
"""Run when a database without the column is opened, whether it is new or old. The schema version stays the same:
older releases name their columns, so they ignore this one and a node can still be rolled back (rows._History)."""
VALUE_AND_HISTORY = "value, history"


class PragmaSetting(NamedTuple):
    """One PRAGMA: set, then read back, because SQLite ignores in silence what it does not know."""

    name: str
    value: int | str
    reason: str


SHARED_SETTINGS = (
    PragmaSetting("mmap_size", 0, "a page that rots or a file that shrinks under a mapping is a crash, not an error"),
    PragmaSetting("cell_size_check", 1, "a damaged page is noticed when it is read, not when it has spread"),
    PragmaSetting("trusted_schema", 0, "a planted database must not run functions from its schema"),
)

NEW_FILE_SETTINGS = (
    PragmaSetting("auto_vacuum", 2, "INCREMENTAL: room that deletions leave behind can be given back"),
)
"""What a file keeps from when its first page is made."""

_BUSY_TIMEOUT = PragmaSetting("busy_timeout", BUSY_TIMEOUT_MS, "wait for a lock rather than fail at once")

WRITER_SETTINGS = (
    *SHARED_SETTINGS,
    _BUSY_TIMEOUT,
    PragmaSetting("journal_mode", "wal", "one sequential write and one fsync per commit, and readers never wait"),
    PragmaSetting("synchronous", 2, "FULL: the log is on disk before a commit returns"),
    PragmaSetting("fullfsync", 1, "macOS: fsync alone leaves data in the drive's cache"),
    PragmaSetting("checkpoint_fullfsync", 1, "macOS: the same for checkpoints"),
    PragmaSetting("wal_autocheckpoint", WAL_CHECKPOINT_PAGES, "bounds the log; passive, in the writer's own thread"),
    PragmaSetting("temp_store", 2, "MEMORY: what undoes a large statement needs no other file, and no room elsewhere"),
    PragmaSetting(
        "secure_delete", 0, "a deletion must not write once more what it frees: a full disk has no room for that"
    ),
    PragmaSetting("journal_size_limit", WAL_BYTES_MAX, "a log that has grown shrinks again"),
)

READER_SETTINGS = (
    *SHARED_SETTINGS,
    _BUSY_TIMEOUT,
    PragmaSetting("query_only", 1, "exactly one connection writes"),
    PragmaSetting("wal_autocheckpoint", 0, "exactly one connection checkpoints"),
)


def cache_setting(cache_bytes: int) -> PragmaSetting:
    """The page cache of one connection, in bytes."""
    return PragmaSetting("cache_size", -(cache_bytes // 1024), "memory is bounded; negative is in KiB")


_COLUMNS = (
    "key", "promised", "ballot", "origin", "weak", "content_type", "expires_at_ms",
    "fences", "value_checksum", "checksum", "value",
)  # fmt: skip
_UPSERTED_COLUMNS = (*_COLUMNS, "history", "place")

_HEADER_AFTER_PROMISE = (
    "ballot, origin, weak, content_type, expires_at_ms, fences, value_checksum, checksum, length(value)"
)
_HEADER = f"key, promised, {_HEADER_AFTER_PROMISE}"
SELECT_DISPLACED = f"SELECT key, 0, {_HEADER_AFTER_PROMISE}, value FROM kept_aside"


Statement = tuple[str, Sequence[Any]]
STATEMENT_SIZES = (64, 32, 16, 8, 4, 2, 1)
"""Rows per statement: a few sizes, so that every statement stays prepared. 64 hints are 896 parameters, below the 999
that SQLite once allowed, and more would be no faster."""


def sql_by_size(statement: Callable[[int], str]) -> dict[int, str]:
    """The statement for each size, the largest first."""
    return {size: statement(size) for size in STATEMENT_SIZES}


def multi_row_statements(sizes: Mapping[int, str], rows: Sequence[Sequence[Any]]) -> Iterator[Statement]:
    """The rows in as few statements as the sizes allow."""
    start = 0
    for size, sql in sizes.items():
        while len(rows) - start >= size:
            yield sql, [field for row in rows[start : start + size] for field in row]
            start += size


def upsert_records(rows: int) -> str:
    """One statement that writes that many rows: each costs one hand-over of the interpreter's lock, however many.

    A row's parameters are those of rows.record_row, then the history, then the place, which an update leaves alone.
    """
    return upsert("records", _UPSERTED_COLUMNS, _UPSERTED_COLUMNS[1:-1], rows)


def upsert(table: str, columns: Sequence[str], updated: Sequence[str], rows: int = 1) -> str:
    """Writes rows, of which the first column is the key; where there is one, these columns of it change."""
    update = ", ".join(f"{column}=excluded.{column}" for column in updated)
    return f"INSERT {_into(table, columns, rows)} ON CONFLICT ({columns[0]}) DO UPDATE SET {update}"


def _into(table: str, columns: Sequence[str], rows: int) -> str:
    placeholders = f"({', '.join('?' * len(columns))})"
    return f"INTO {table} ({', '.join(columns)}) VALUES {', '.join([placeholders] * rows)}"


SELECT_PROMISE = "SELECT promised, checksum FROM records WHERE key = ?"
RAISE_PROMISE = "UPDATE records SET promised = ?, checksum = ? WHERE key = ?"


def drop_records(keys: int) -> str:
    """Deletes the rows of up to that many keys."""
    return f"DELETE FROM records WHERE key IN ({', '.join('?' * keys)})"


def select_records(keys: int) -> str:
    """The rows of up to that many keys; a key named twice is found once."""
    return f"SELECT {_HEADER}, {VALUE_AND_HISTORY} FROM records WHERE key IN ({', '.join('?' * keys)})"


def select_headers(keys: int) -> str:
    """Like select_records, but it does not read the values."""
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
    return f"SELECT {_HEADER}, {VALUE_AND_HISTORY} {in_range} LIMIT {row_limit}"


KEYS = "SELECT key FROM records WHERE key > ? ORDER BY key LIMIT ?"
"""By the index that a load goes by: it finds no key that this does not."""

ROWS_BY_HASH = """SELECT place, key, promised, ballot, origin, value IS NULL, expires_at_ms, fences, history
    FROM records INDEXED BY records_by_place
    WHERE place >= ? AND place < ? AND (place, key) > (?, ?) ORDER BY place, key LIMIT ?"""
"""Parameters: the first place, the first behind the last, place and key to go on behind, limit. Doesn't read values."""

ESTIMATE_SIZE = """SELECT count(*), count(size), total(size), max(place) FROM (
    SELECT place, length(key) + length(value) AS size FROM records INDEXED BY records_by_place
    WHERE place >= ? AND place < ? ORDER BY place LIMIT ?)"""
"""Parameters: the first place, the first behind the last, limit. Doesn't read values."""

LAST_ROW = "SELECT coalesce(max(rowid), 0) FROM records"
NEXT_ROWS = """SELECT min(rowid), max(rowid)
    FROM (SELECT rowid FROM records WHERE rowid >= ? AND rowid < ? ORDER BY rowid LIMIT ?)"""
MOVE_ROWS = f"""UPDATE records SET rowid = rowid + ?
    WHERE rowid BETWEEN ? AND ? AND coalesce(length(value), 0) < {4 * PAGE_BYTES}"""
"""To the end of the table, where pages are filled: SQLite frees none that is still a third full. Larger values have
pages of their own."""

EXPIRING = """SELECT key, expires_at_ms FROM records
    WHERE key >= ? AND key < ? AND expires_at_ms BETWEEN ? AND ? ORDER BY key LIMIT ?"""

PURGEABLE = f"""SELECT place, key FROM records INDEXED BY records_to_purge
    WHERE {MAY_BE_PURGED} AND place >= ? AND place < ? AND max(ballot, promised) <= ?
    AND (value IS NULL OR expires_at_ms < ?) AND fences IS NULL ORDER BY place"""
"""Parameters: the first place, the first behind the last, the highest ballot, a Unix time in milliseconds."""

_DISPLACED_COLUMNS = tuple(column for column in _COLUMNS if column != "promised")
PUT_DISPLACED = f"INSERT OR REPLACE {_into('kept_aside', _DISPLACED_COLUMNS, 1)}"

_HINT_COLUMNS = ("number", "targets", "sole", "hint_checksum", *_DISPLACED_COLUMNS)


def put_hints(rows: int) -> str:
    """One statement that writes that many hints; see rows.hint_row."""
    return f"INSERT OR REPLACE {_into('hints', _HINT_COLUMNS, rows)}"


def drop_hints(numbers: int) -> str:
    """Deletes up to that many hints."""
    return f"DELETE FROM hints WHERE number IN ({', '.join('?' * numbers)})"


SELECT_HINTS = f"""SELECT number, targets, sole, hint_checksum, key, 0, {_HEADER_AFTER_PROMISE}, value
    FROM hints WHERE number > ? ORDER BY number LIMIT ?"""


def put_trees(chunks: int) -> str:
    """One statement that writes that many chunks of the hash trees' sums."""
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
SELECT_VERSION_3_JOURNAL = "SELECT number, content, checksum FROM state_journal ORDER BY number"

DROP_DISPLACED = "DELETE FROM kept_aside WHERE key = ? AND origin = ?"
SET_METADATA = "INSERT OR REPLACE INTO facts (name, value, checksum) VALUES (?, ?, ?)"
SELECT_METADATA = "SELECT name, value, checksum FROM facts"
INSERT_DIRECTORY = "INSERT INTO folder (only_row, incarnation, commit_sequence, checksum) VALUES (1, ?, ?, ?)"
SELECT_DIRECTORY = "SELECT incarnation, commit_sequence, checksum FROM folder"
COUNT_COMMIT = "UPDATE folder SET commit_sequence = ?, checksum = ? WHERE only_row = 1"

DROP_PAGE_CACHE = "PRAGMA shrink_memory"
"""Drops a connection's page cache, which else is only dropped by other connections' commits: what changes on the disk
beneath it is not seen."""

# For the scrub. A row is asked for by its number, and each index whether it leads back to it; the type of
# `promised` is asked for, which is never '', so that the way from the index into the table is gone, as a load goes it.

_KEY_INDEX = "sqlite_autoindex_records_1"
_ROW_IN_KEY_INDEX = f"""(SELECT found.rowid FROM records AS found INDEXED BY {_KEY_INDEX}
    WHERE found.key = looked_at.key AND typeof(found.promised) <> '')"""
_IS_IN_HASH_INDEX = """EXISTS (SELECT 1 FROM records AS found INDEXED BY records_by_place
    WHERE found.place = looked_at.place AND found.rowid = looked_at.rowid)"""
_IS_IN_PURGE_INDEX = f"""(NOT {MAY_BE_PURGED} OR EXISTS (SELECT 1 FROM records AS found INDEXED BY records_to_purge
    WHERE {MAY_BE_PURGED} AND found.place = looked_at.place AND found.rowid = looked_at.rowid))"""
_SCRUB_SELECT = (
    f"SELECT rowid, {_ROW_IN_KEY_INDEX}, place, {_IS_IN_HASH_INDEX}, {_IS_IN_PURGE_INDEX}, "
    f"{_HEADER}, {VALUE_AND_HISTORY}"
)
_SCRUB_FROM = "FROM records AS looked_at NOT INDEXED WHERE rowid"

SCRUB_RECORDS = f"{_SCRUB_SELECT} {_SCRUB_FROM} > ? ORDER BY rowid LIMIT ?"
SCRUB_RECORD = f"{_SCRUB_SELECT} {_SCRUB_FROM} = ?"
SCRUB_RECORD_WITHOUT_INDEXES = f"SELECT rowid, NULL, place, 0, 0, {_HEADER}, {VALUE_AND_HISTORY} {_SCRUB_FROM} = ?"
ROWIDS_IN_TABLE = f"SELECT rowid, NULL {_SCRUB_FROM} > ? ORDER BY rowid LIMIT ?"
ROWIDS_IN_KEY_INDEX = f"SELECT rowid, key FROM records INDEXED BY {_KEY_INDEX} WHERE rowid > ? ORDER BY rowid LIMIT ?"
KEYS_AND_THEIR_ROWS = f"""SELECT looked_at.key, (SELECT 1 FROM records AS found NOT INDEXED
    WHERE found.rowid = looked_at.rowid)
    FROM records AS looked_at INDEXED BY {_KEY_INDEX} WHERE looked_at.key > ? ORDER BY looked_at.key LIMIT ?"""
KEY_IN_INDEX = f"SELECT key FROM records INDEXED BY {_KEY_INDEX} WHERE rowid = ?"
SCRUB_DISPLACED = f"""SELECT rowid, key, 0, {_HEADER_AFTER_PROMISE}, value
    FROM kept_aside NOT INDEXED WHERE rowid > ? ORDER BY rowid LIMIT ?"""
DELETE_RECORD = "DELETE FROM records WHERE rowid = ?"
SET_KEY_HASH = "UPDATE records SET place = ? WHERE rowid = ?"
