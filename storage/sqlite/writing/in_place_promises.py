"""A way to store a Paxos promise for a key with a large value when the disk is too full to rewrite the value.

If an update changes the length of a row, SQLite writes all of the row's pages to the write-ahead log, including the
value. If the length stays the same, it writes only the pages that changed. A new promise changes two columns: the
ballot, which always takes eight bytes, and the checksum, which takes four or six. This module raises the promised
ballot slightly until the new checksum has the same length as the old one. Promising a higher ballot than requested is
safe, because the replica then only rejects more proposals.
"""

import sqlite3
from collections.abc import Iterable

from kvstore.storage.disk_usage import WRITE_AMPLIFICATION
from kvstore.storage.record import ReplicaState
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.data_directory import DataDirectory
from kvstore.storage.sqlite.rows import CHECKSUM, record_row

VALUE_BYTES_MIN = 4_096
"""On a full disk, a Paxos promise is updated in place only if the value is this large. Smaller rows are cheap to
rewrite.
"""
UNCHECKED_BYTES_MAX = 64 << 10
"""A commit with fewer bytes of values fits into the reserve file, so it need not measure the free space first."""
MARGIN_BYTES = 64 << 20
"""Rewrites must leave this much space free, because the writes that are queued behind them count on it."""
TRIES_MAX = 64
"""How many ballots to try in search of one whose row checksum takes as many bytes as the old checksum.

The row can then be updated in place. Each ballot has a chance of about one half.
"""


def lacks_space_to_rewrite(states: Iterable[tuple[bytes, ReplicaState]], directory: DataDirectory) -> bool:
    """Return True if the disk may be too full to write these values to the log, and then to checkpoint them.

    A failed commit would show that too late. SQLite allocates the new pages of a value before it frees the old ones, so
    a rewrite can fit into the log and still leave no space for the checkpoint.
    """
    size = sum([len(state.record.value or b"") for _, state in states if state.record is not None])
    return size > UNCHECKED_BYTES_MAX and size * WRITE_AMPLIFICATION + MARGIN_BYTES > directory.free_bytes()[0]


def in_place_promise_statements(
    connection: sqlite3.Connection, states: Iterable[tuple[bytes, ReplicaState]]
) -> dict[bytes, schema.Statement]:
    """Return a small UPDATE statement for each key with a large value whose only change is a new Paxos promise."""
    found = ((key, _in_place_statement(connection, key, state)) for key, state in states if _is_large(state))
    return {key: statement for key, statement in found if statement is not None}


def _is_large(state: ReplicaState) -> bool:
    return state.record is not None and len(state.record.value or b"") >= VALUE_BYTES_MIN


def _in_place_statement(connection: sqlite3.Connection, key: bytes, state: ReplicaState) -> schema.Statement | None:
    stored = connection.execute(schema.SELECT_PROMISE, (key,)).fetchone()
    if stored is None or stored[1] != _checksum(key, stored[0], state):  # The record has changed too.
        return None
    for promised in range(state.promised, state.promised + TRIES_MAX):
        checksum = _checksum(key, promised, state)
        if (_stored_width(promised), _stored_width(checksum)) == (_stored_width(stored[0]), _stored_width(stored[1])):
            return schema.RAISE_PROMISE, (promised, checksum, key)
    return None


def _checksum(key: bytes, promised: int, state: ReplicaState) -> int:
    checksum: int = record_row(key, ReplicaState(promised, state.record))[CHECKSUM]
    return checksum


def _stored_width(number: int) -> int:
    """Return how many bytes SQLite uses to store an integer (https://sqlite.org/fileformat2.html#record_format)."""
    return next((width for width in (1, 2, 3, 4, 6) if number < 1 << 8 * width - 1), 8) if number > 1 else 0
