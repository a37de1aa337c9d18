"""The tables, PRAGMA settings and SQL statements of a shared file.

`entries` stores the keys. It has the columns of a node's record without those that only replicas need, and one version
column serves as both ballot and version. A deleted key keeps a row without a value only if it has fencing tokens.

`registers` stores the state of locks and votes, the results kept under idempotency keys, the policies and the history
of keys. Its column `beside` holds metadata that is not part of the value, such as lease timestamps and waiters. This
package interprets neither column, except in the index of held locks.

`file` has one row with the highest version ever assigned, so versions keep increasing across restarts and deletions.
"""

from kvstore.storage.sqlite.schema import SHARED_SETTINGS, PragmaSetting, upsert

SCHEMA_VERSION = 1
"""The shared file's schema version, stored in PRAGMA user_version. A file with a newer version is rejected."""

APPLICATION_ID = 0x6B767366
"""The PRAGMA application_id ("kvsf" in ASCII) that distinguishes a shared file from all other SQLite databases."""

BUSY_MS = 20
"""How long SQLite waits for another process's lock before it reports busy. The caller then retries until its deadline.

This is long enough for an ordinary commit to finish, and short enough not to delay this process's other calls.
"""

COMMIT_WAIT_S = 0.2
"""How long a commit waits for readers to finish. New readers are blocked during that time."""

JOURNAL_BYTES_MAX = 4 * 1024 * 1024
"""The size to which the rollback journal file is truncated after a large transaction."""

CACHE_KIB = 8 * 1024

JOURNAL_MODE = "persist"

_CACHE_SIZE = PragmaSetting("cache_size", -CACHE_KIB, "memory use must be bounded")  # A negative size means KiB.

SETTINGS = (
    *SHARED_SETTINGS,
    PragmaSetting("busy_timeout", BUSY_MS, "a lock that another process holds briefly must not fail a query"),
    PragmaSetting("locking_mode", "normal", "other processes must be able to use the file between transactions"),
    PragmaSetting("journal_mode", JOURNAL_MODE, "WAL mode is unsafe for several writers before SQLite 3.51.3"),
    PragmaSetting("synchronous", 2, "FULL mode syncs the journal and the file before a commit returns"),
    PragmaSetting("fullfsync", 1, "on macOS, fsync leaves commits in the drive's cache"),
    PragmaSetting("journal_size_limit", JOURNAL_BYTES_MAX, "the journal must shrink after a large transaction"),
    PragmaSetting("secure_delete", 1, "an erased value must not remain in the file's free space"),
    _CACHE_SIZE,
)

DIRECT_READ_SETTINGS = (*SHARED_SETTINGS, _CACHE_SIZE)
"""The settings of the read-only connections in direct.py."""

_MAY_BE_HELD_LOCK = (
    "substr(key, 1, 6) = x'006c6f636b2f' AND NOT (substr(value, 2, 1) = x'cf' AND substr(value, 12, 1) = x'90')"
)
"""Selects all locks but those whose MessagePack has a 64-bit fencing token, the permits and an empty list of grants."""
INDEX_HELD_LOCKS = f"CREATE INDEX IF NOT EXISTS held_locks ON registers (key) WHERE {_MAY_BE_HELD_LOCK}"
"""An index, unlike a table, stays right even if a client that does not know it writes the file."""

TABLES = (
    """CREATE TABLE entries (
    key            BLOB    PRIMARY KEY NOT NULL,
    version        INTEGER NOT NULL,
    content_type   BLOB    NOT NULL,
    expires_at_ms  INTEGER NOT NULL,
    fences         BLOB,
    value_checksum INTEGER NOT NULL,
    checksum       INTEGER NOT NULL,
    value          BLOB
)""",
    "CREATE INDEX entries_that_expire ON entries (expires_at_ms) WHERE expires_at_ms > 0",
    """CREATE TABLE registers (
    key      BLOB    PRIMARY KEY NOT NULL,
    checksum INTEGER NOT NULL,
    beside   BLOB,
    value    BLOB
)""",
    INDEX_HELD_LOCKS,
    """CREATE TABLE file (
    only_row     INTEGER PRIMARY KEY CHECK (only_row = 1),
    last_version INTEGER NOT NULL,
    checksum     INTEGER NOT NULL
)""",
)

_HEADER = "key, 0, version, version, 0, content_type, expires_at_ms, fences, value_checksum, checksum, length(value)"
"""The SQL columns of a key's row in the order that state_of() expects. Fields that only replicas use are constants."""

SELECT_HEADER = f"SELECT {_HEADER} FROM entries WHERE key = ?"
SELECT_ENTRY = f"SELECT {_HEADER}, value FROM entries WHERE key = ?"
_WRITTEN = ("version", "content_type", "expires_at_ms", "fences", "value_checksum", "checksum", "value")
PUT_ENTRY = upsert("entries", ("key", *_WRITTEN), _WRITTEN)
DROP_ENTRY = "DELETE FROM entries WHERE key = ?"
EXPIRED = """SELECT key FROM entries INDEXED BY entries_that_expire
    WHERE expires_at_ms > 0 AND expires_at_ms <= ? ORDER BY expires_at_ms LIMIT ?"""
NEXT_EXPIRY = """SELECT min(expires_at_ms) FROM entries INDEXED BY entries_that_expire
    WHERE expires_at_ms > 0 AND expires_at_ms > ?"""
_LIVE_IN_RANGE = "key >= ? AND key < ? AND length(value) IS NOT NULL"
"""Selects the keys of a range that are not deleted. With length(), SQLite does not read the values."""
ANY_ENTRY = f"SELECT 1 FROM entries WHERE {_LIVE_IN_RANGE} LIMIT 1"
DROP_UNFENCED = "DELETE FROM entries WHERE key BETWEEN ? AND ? AND fences IS NULL"
DROP_EXPIRED_UNFENCED = f"{DROP_UNFENCED} AND +expires_at_ms BETWEEN 1 AND ?"
"""The plus sign keeps SQLite from using the index of expiry times, which would visit keys outside the range."""
SCAN_DELETED = "SELECT rowid, key, length(value) IS NULL FROM entries WHERE rowid >= ? ORDER BY rowid LIMIT ?"

SELECT_REGISTER = "SELECT key, checksum, beside, value FROM registers WHERE key = ?"
PUT_REGISTER = upsert("registers", ("key", "checksum", "beside", "value"), ("checksum", "beside", "value"))
DROP_REGISTER = "DELETE FROM registers WHERE key = ?"
SCAN_REGISTERS = "SELECT key, checksum, beside, value FROM registers WHERE key >= ? AND key < ? ORDER BY key LIMIT ?"
SCAN_HELD_LOCKS = f"""SELECT key, checksum, beside, value FROM registers
    WHERE key >= ? AND key < ? AND {_MAY_BE_HELD_LOCK} ORDER BY key LIMIT ?"""
SCAN_REGISTER_KEYS = "SELECT key FROM registers WHERE key >= ? AND key < ? ORDER BY key LIMIT ?"

INSERT_FILE = "INSERT INTO file (only_row, last_version, checksum) VALUES (1, ?, ?)"
SELECT_FILE = "SELECT last_version, checksum FROM file WHERE only_row = 1"
UPDATE_FILE = "UPDATE file SET last_version = ?, checksum = ? WHERE only_row = 1"


def is_shared_file(header: bytes) -> bool:
    """Return True if `header`, the first 100 bytes of a file, identifies the file as a kvstore shared file."""
    return header.startswith(b"SQLite format 3") and int.from_bytes(header[68:72]) == APPLICATION_ID


def scan_entries(values: bool, reverse: bool) -> str:
    """Return SQL that lists non-deleted entries in key order. Its parameters are the first key and the end key."""
    columns = _HEADER + (", value" if values else "")
    return f"SELECT {columns} FROM entries WHERE {_LIVE_IN_RANGE} ORDER BY key{' DESC' if reverse else ''}"
