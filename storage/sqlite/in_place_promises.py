"""Promises for keys with large values, where there is no room to write those again.

A row that is changed goes to the log with all its pages, the value's too; but one that stays as long as it was goes
there with the pages that differ. A promise changes two numbers of a row: a ballot, which always takes eight bytes, and
the checksum, which takes four or six. So a promise is made that is a little higher than it was asked for, until the
checksum is as long as the one before. To promise more than was asked for is safe: it only refuses more.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable

from kvstore.storage.record import ReplicaState
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.rows import CHECKSUM, record_row

VALUE_BYTES_MIN = 4_096
TRIES_MAX = 64
"""Each has an even chance."""


def in_place_promise_statements(
    connection: sqlite3.Connection, states: Iterable[tuple[bytes, ReplicaState]]
) -> dict[bytes, schema.Statement]:
    """What takes the place of whole rows, by key: of those states that are a new promise for a large value."""
    found = ((key, _in_place_statement(connection, key, state)) for key, state in states if _is_large(state))
    return {key: statement for key, statement in found if statement is not None}


def _is_large(state: ReplicaState) -> bool:
    return state.record is not None and len(state.record.value or b"") >= VALUE_BYTES_MIN


def _in_place_statement(connection: sqlite3.Connection, key: bytes, state: ReplicaState) -> schema.Statement | None:
    stored = connection.execute(schema.SELECT_PROMISE, (key,)).fetchone()
    if stored is None or stored[1] != _checksum(key, stored[0], state):  # more than the promise is new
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
    """Bytes that SQLite stores it in: https://sqlite.org/fileformat2.html#record_format"""
    return next((width for width in (1, 2, 3, 4, 6) if number < 1 << 8 * width - 1), 8) if number > 1 else 0
