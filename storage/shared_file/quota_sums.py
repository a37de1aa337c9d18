"""The running sums of keys and bytes under each prefix with a quota. Their tables exist only while there is a quota.

Triggers keep the sums, so they stay right whichever statement changes a row. SQL cannot read a history, so a
trigger only marks a changed one as due, and the caller supplies its size.
"""

import sqlite3
from collections.abc import Collection, Mapping

_END = b"\xff"
"""A prefix followed by this byte sorts after all its keys, which are UTF-8."""
_TABLES = (
    """CREATE TABLE IF NOT EXISTS quota_sums (
    prefix BLOB PRIMARY KEY, bound BLOB NOT NULL, keys INTEGER NOT NULL, bytes INTEGER NOT NULL
) WITHOUT ROWID""",
    """CREATE TABLE IF NOT EXISTS quota_histories (
    name BLOB PRIMARY KEY, key BLOB, bytes INTEGER NOT NULL DEFAULT 0, due_ms INTEGER NOT NULL DEFAULT 0
) WITHOUT ROWID""",
    "CREATE INDEX IF NOT EXISTS quota_histories_by_due ON quota_histories (due_ms)",
)
_ADD_ENTRY = """UPDATE quota_sums SET keys = keys {1} 1, bytes = bytes {1} (length({0}.key) + length({0}.value))
    WHERE {0}.value IS NOT NULL AND prefix <= {0}.key AND {0}.key < bound;"""
_ADD_HISTORY = "UPDATE quota_sums SET bytes = bytes {1} {0}.bytes WHERE prefix <= {0}.key AND {0}.key < bound;"
_MARK_DUE = "INSERT INTO quota_histories (name) {} ON CONFLICT (name) DO UPDATE SET due_ms = 0;"
_TRIGGERS = {
    ("entries", "INSERT"): _ADD_ENTRY.format("NEW", "+"),
    ("entries", "UPDATE"): _ADD_ENTRY.format("NEW", "+") + _ADD_ENTRY.format("OLD", "-"),
    ("entries", "DELETE"): _ADD_ENTRY.format("OLD", "-"),
    ("registers", "INSERT"): _MARK_DUE.format("VALUES (NEW.key)"),
    ("registers", "UPDATE"): _MARK_DUE.format("VALUES (NEW.key)"),
    ("registers", "DELETE"): "DELETE FROM quota_histories WHERE name = OLD.key;",
    ("quota_histories", "UPDATE"): _ADD_HISTORY.format("NEW", "+") + _ADD_HISTORY.format("OLD", "-"),
    ("quota_histories", "DELETE"): _ADD_HISTORY.format("OLD", "-"),
}
_SUM = "SELECT count(length(value)), coalesce(sum(length(key) + length(value)), 0) FROM entries"


class QuotaSums:
    """Reads and changes the sums within one transaction. A change is committed only together with a write."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._execute = connection.execute

    def prefixes(self) -> set[bytes]:
        if self._execute("SELECT 1 FROM sqlite_master WHERE name = 'quota_sums'").fetchone() is None:
            return set()
        return {prefix for (prefix,) in self._execute("SELECT prefix FROM quota_sums").fetchall()}

    def track(self, history_prefixes: Mapping[bytes, bytes], history_root: bytes) -> None:
        """Keep sums for exactly these prefixes. Each maps to the prefix of the names of its histories.

        That is `history_root` followed by the prefix, unless the prefix is so long that it is cut short.
        """
        tracked = self.prefixes()
        for table, event in _TRIGGERS:
            self._execute(f"DROP TRIGGER IF EXISTS quota_{event}_{table}")
        if not history_prefixes:
            self._execute("DROP TABLE IF EXISTS quota_sums")
            self._execute("DROP TABLE IF EXISTS quota_histories")
            return
        for statement in _TABLES:
            self._execute(statement)
        is_tracked_history = _is_history_under(history_prefixes, history_root)
        if removed := tracked - history_prefixes.keys():
            for prefix in removed:
                self._execute("DELETE FROM quota_sums WHERE prefix = ?", (prefix,))
            self._execute(f"DELETE FROM quota_histories WHERE NOT ({is_tracked_history.format('name')})")
        for prefix in history_prefixes.keys() - tracked:
            self._count(prefix, history_prefixes[prefix])
        may_be_tracked = _is_in_span(history_prefixes.keys())
        for (table, event), body in _TRIGGERS.items():
            template = is_tracked_history if table == "registers" else may_be_tracked
            condition = template.format("OLD.key" if event == "DELETE" else "NEW.key")
            self._execute(
                f"CREATE TRIGGER quota_{event}_{table} AFTER {event} ON {table} WHEN {condition} BEGIN {body} END"
            )

    def _count(self, prefix: bytes, history_prefix: bytes) -> None:
        bounds, in_range = (prefix, prefix + _END), "WHERE key >= ? AND key < ?"
        keys, size = self._execute(f"{_SUM} {in_range}", bounds).fetchone()
        size += self._execute(f"SELECT sum(bytes) FROM quota_histories {in_range}", bounds).fetchone()[0] or 0
        self._execute("INSERT INTO quota_sums VALUES (?, ?, ?, ?)", (*bounds, keys, size))
        self._execute(
            _MARK_DUE.format(f"SELECT key FROM registers {in_range}"), (history_prefix, history_prefix + _END)
        )

    def stored(self, prefix: bytes) -> tuple[int, int]:
        """Return the keys and bytes under a tracked prefix, including the expired values that are still stored."""
        keys, size = self._execute("SELECT keys, bytes FROM quota_sums WHERE prefix = ?", (prefix,)).fetchone()
        return keys, size

    def expired(self, prefix: bytes, now_ms: int) -> tuple[int, int]:
        where = "expires_at_ms > 0 AND expires_at_ms <= ? AND key >= ? AND key < ?"
        query = f"{_SUM} INDEXED BY entries_that_expire WHERE {where}"
        keys, size = self._execute(query, (now_ms, prefix, prefix + _END)).fetchone()
        return keys, size

    def due_histories(self, now_ms: int) -> list[tuple[bytes, int]]:
        """Return the name of each history whose size is out of date, and that size."""
        return self._execute("SELECT name, bytes FROM quota_histories WHERE due_ms <= ?", (now_ms,)).fetchall()

    def mark_due(self, history_prefix: bytes) -> None:
        bounds = history_prefix, history_prefix + _END
        self._execute("UPDATE quota_histories SET due_ms = 0 WHERE name >= ? AND name < ?", bounds)

    def set_history(self, name: bytes, key: bytes | None, size: int, due_ms: int) -> None:
        """Store the size that a history has until `due_ms`. Its key is None if it is corrupt."""
        update = "UPDATE quota_histories SET key = coalesce(?, key), bytes = ?, due_ms = ? WHERE name = ?"
        self._execute(update, (key, size, due_ms, name))


def _is_in_span(prefixes: Collection[bytes]) -> str:
    """Return an SQL condition that the column {0} lies in the smallest range that covers all prefixes.

    It has literals, because a trigger cannot have parameters. Listing every prefix would make each change of a quota
    compile all the others again.
    """
    return f"{{0}} BETWEEN x'{min(prefixes).hex()}' AND x'{max(prefix + _END for prefix in prefixes).hex()}'"


def _is_history_under(history_prefixes: Mapping[bytes, bytes], root: bytes) -> str:
    """Return an SQL condition that the column {0} is the name of a history under a prefix in `quota_sums`."""
    key = f"substr({{0}}, {len(root) + 1})"
    is_listed = f"EXISTS (SELECT 1 FROM quota_sums WHERE prefix <= {key} AND {key} < bound)"
    shortened = [_is_in_span([name]) for prefix, name in history_prefixes.items() if name != root + prefix]
    return f"{_is_in_span(history_prefixes.values())} AND ({' OR '.join([is_listed, *shortened])})"
