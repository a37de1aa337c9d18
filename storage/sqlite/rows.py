"""Between a replica's state and a row of SQLite: pure functions, both ways.

Text is stored as bytes: SQLite would refuse a whole result for one byte that a flipped bit made invalid UTF-8.
"""

from __future__ import annotations

import struct
from typing import Any

import msgspec

from kvstore.storage.ballot import NONE
from kvstore.storage.engine import CorruptState, RowSummary
from kvstore.storage.fences import pack as pack_fences
from kvstore.storage.fences import packed_fences_digest
from kvstore.storage.fences import unpack as unpack_fences
from kvstore.storage.record import Hint, Lineage, Record, ReplicaState
from kvstore.storage.request_log import RequestLog, request_log_digest
from kvstore.storage.sqlite.integrity import (
    append_checksum,
    header_checksum,
    hint_checksum,
    strip_checksum,
    value_checksum,
)

SqlRow = tuple[Any, ...]
"""A row as SQLite gives it: of any types, until its checksum has been verified."""

CHECKSUM = 9
_CHECKSUM_IN_DISPLACED = 8
SIZE = 10
"""Where a row that was read has the size of its value, None for a tombstone; the value, if asked for, follows."""
_VALUE = SIZE + 1
_HISTORY = SIZE + 2
"""A row of `records` that is read with its value also has its history column."""

_ANY_TEXT = "surrogatepass"  # every Python string is storable: a header's stray bytes must not stop the writer

_pack_targets = msgspec.msgpack.Encoder().encode
_unpack_targets = msgspec.msgpack.Decoder(tuple[int, ...]).decode
_NO_RECORD = (0, 0, 0, b"", 0, None, 0, None)
"""Of a promise alone, what its checksum covers beside key and promise."""
_HINT_COLUMN_COUNT = 4
"""Columns of a hint in front of those of its record."""


class _History(msgspec.Struct, array_like=True, gc=False):
    """The contents of the history column: the fields of a record that releases before the column do not know."""

    ballot: int
    """The ballot of the record that this describes. An older release replaces a record without updating the column."""
    lineage: Lineage | None = None
    requests: RequestLog | None = None


_pack_history = msgspec.msgpack.Encoder().encode
_unpack_history = msgspec.msgpack.Decoder(_History).decode


def decode_text(content: bytes) -> str:
    """How SQLite's text becomes Python's, on every connection: where a bit made a blob a text, whatever is in it must
    not fail the whole query with an error that looks like none of the disk's."""
    return content.decode("utf-8", "replace")


def record_row(key: bytes, state: ReplicaState) -> SqlRow:
    """The row of `records` for this state, in the order of its columns."""
    promised = state.promised
    record = state.record
    if record is None:
        return (key, promised, 0, 0, 0, b"", 0, None, 0, header_checksum(key, promised, *_NO_RECORD), None)
    assert record.ballot > 0, "ballot 0 stands for no record"
    content_type = record.content_type.encode("utf-8", _ANY_TEXT)
    value = record.value
    fences = pack_fences(record.fences) if record.fences else None
    header = (key, promised, record.ballot, record.version, record.weak, content_type, record.expires_at_ms, fences)
    checksum_of_value = value_checksum(value)
    checksum = header_checksum(*header, checksum_of_value, None if value is None else len(value))
    return (*header, checksum_of_value, checksum, value)


def history_column(key: bytes, record: Record | None) -> bytes | None:
    """Return the history column for this record, with its own checksum, or None if there is nothing to store."""
    if record is None or (record.lineage is None and record.requests is None):
        return None
    return append_checksum(key, _pack_history(_History(record.ballot, record.lineage, record.requests)))


def displaced_row(key: bytes, record: Record) -> SqlRow:
    """The row of `kept_aside` for this record: a record's row without a promise."""
    row = record_row(key, ReplicaState(0, record))
    return (row[0], *row[2:])


def hint_row(number: int, hint: Hint) -> SqlRow:
    """The row of `hints` for this hint."""
    record = displaced_row(hint.key, hint.record)
    targets = _pack_targets(hint.targets)
    return (
        number,
        targets,
        hint.is_only_copy,
        hint_checksum(number, targets, hint.is_only_copy, record[_CHECKSUM_IN_DISPLACED]),
        *record,
    )


def hint_of(row: SqlRow) -> Hint | CorruptState:
    """The hint that a row holds; Damaged if a checksum does not match."""
    number, targets, is_only_copy, checksum = row[:_HINT_COLUMN_COUNT]
    record_part = row[_HINT_COLUMN_COUNT:]
    state = state_of(record_part)
    if isinstance(state, CorruptState):
        return state
    try:
        is_valid = hint_checksum(number, targets, is_only_copy, record_part[CHECKSUM]) == checksum
    except (struct.error, TypeError):
        is_valid = False
    if not is_valid or state.record is None:
        return CorruptState(
            f"a hint for key {format_key(record_part[0])} does not match its checksum: it has changed on disk"
        )
    return Hint(record_part[0], state.record, _unpack_targets(targets), bool(is_only_copy))


def state_of(row: SqlRow) -> ReplicaState | CorruptState:
    """The state that a row holds: with its value if the row carries one, Damaged if a checksum does not match."""
    corruption = find_row_corruption(row)
    if corruption is not None:
        return CorruptState(f"the record of key {format_key(row[0])} {corruption}")
    _, promised, ballot, version, weak, content_type, expires_at_ms, fences, _, _, _, *rest = row
    if ballot == 0:
        return ReplicaState(promised)
    record = Record(
        ballot,
        version,
        bool(weak),
        rest[0] if rest else None,
        content_type.decode("utf-8", _ANY_TEXT),
        expires_at_ms,
        None if fences is None else unpack_fences(fences),
    )
    if len(row) > _HISTORY and row[_HISTORY] is not None:
        history = _unpack_history(strip_checksum(row[0], row[_HISTORY]) or b"")
        if history.ballot == ballot:
            record = msgspec.structs.replace(record, lineage=history.lineage, requests=history.requests)
    return ReplicaState(promised, record)


def summarize_row(row: SqlRow) -> RowSummary:
    """A row of a listing by place. No checksum is verified: a number that is none any more stands as 0."""
    key, promised, ballot, version, is_null, expires_at_ms, fences, history = row
    numbers = [number if isinstance(number, int) else 0 for number in (promised, ballot, version, expires_at_ms)]
    digest_of_fences = packed_fences_digest(fences) if isinstance(fences, bytes) else 0
    is_tombstone = bool(is_null) and numbers[1] != NONE
    digest_of_requests = 0
    if isinstance(history, bytes) and isinstance(key, bytes) and (content := strip_checksum(key, history)) is not None:
        decoded = _unpack_history(content)
        digest_of_requests = request_log_digest(decoded.requests) if decoded.ballot == ballot else 0
    return RowSummary(
        key, numbers[0], numbers[1], numbers[2], is_tombstone, numbers[3], digest_of_fences, digest_of_requests
    )


def find_row_corruption(row: SqlRow) -> str | None:
    """What is wrong with a row, as the end of a sentence; None for a sound one."""
    covered: list[Any] = [*row[:9], row[SIZE]]
    checksum_of_value = row[8]
    checksum = row[9]
    size = row[SIZE]
    try:
        if header_checksum(*covered) != checksum:
            return "does not match its checksum: its ballots, type, expiry or fences have changed on disk"
        if len(row) > _VALUE:
            value = row[_VALUE]
            if value_checksum(value) != checksum_of_value or (None if value is None else len(value)) != size:
                return "does not match its value's checksum: the value has changed on disk"
        if len(row) > _HISTORY and row[_HISTORY] is not None and strip_checksum(row[0], row[_HISTORY]) is None:
            return "does not match its history's checksum: the history has changed on disk"
    except (struct.error, TypeError):
        return "has a column of another type than was written: it has changed on disk"
    return None


def format_key(key: object) -> str:
    """A key for an error's text, cut short where it is long."""
    return repr(key[:64]) + "..." if isinstance(key, bytes) and len(key) > 64 else repr(key)
