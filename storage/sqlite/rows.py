"""Pure functions that convert between replica states and SQLite rows, and verify the rows' checksums.

Text is stored as BLOBs. With TEXT columns, one flipped bit that produces invalid UTF-8 would fail the whole query.
"""

import struct
from collections.abc import Iterable
from typing import Any
from zlib import crc32

import msgspec

from kvstore.process.redaction import key_for_error
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import CorruptState, RowSummary
from kvstore.storage.fences import pack_fences, packed_fences_digest, unpack_fences
from kvstore.storage.keyspace import hash_of
from kvstore.storage.record import Ancestry, Hint, Record, ReplicaState
from kvstore.storage.request_log import RequestLog, request_log_digest
from kvstore.storage.sqlite.integrity import (
    ABSENT,
    append_checksum,
    header_checksum,
    hint_checksum,
    matches_checksum,
    pack_header_numbers,
    strip_checksum,
    value_checksum,
)

SqlRow = tuple[Any, ...]
"""A row as returned by SQLite. Its columns may have any type until its checksum has been verified."""

CHECKSUM = 9
"""The index of the header checksum in a record row."""
_CHECKSUM_IN_DISPLACED = 8
SIZE = 10
"""The index of the value's length (None for a tombstone) in a fetched row. The value follows if it was selected."""
_VALUE = SIZE + 1
_EXTRA_FIELDS = SIZE + 2
"""The index of the extra fields in a fetched row. Every query that selects a record's value also selects them."""
UPSERT_PARAMETERS = 13
"""The number of parameters that upsert_parameters() returns for each row."""

# This error handler can encode every Python string, so invalid bytes in a Content-Type header cannot fail a commit.
_ANY_TEXT = "surrogatepass"

_pack_targets = msgspec.msgpack.Encoder().encode
_unpack_targets = msgspec.msgpack.Decoder(tuple[int, ...]).decode
_NO_RECORD = (0, 0, 0, b"", 0, None, 0, None)
"""The placeholder column values for computing the checksum of a key that has a Paxos promise but no record."""
_HINT_COLUMN_COUNT = 4
"""The number of columns before the record itself in the row of a hint (a write kept for an unreachable replica)."""


class _ExtraFields(msgspec.Struct, array_like=True, gc=False):
    """The optional fields of a record. They share one column, whose stored name is `history`."""

    ballot: int
    """The ballot of the record for which the column was written.

    A stored row can have a column that is left from an earlier record, because 0.1.0 did not update it. The ballots
    then differ, and the column is ignored.
    """
    ancestry: Ancestry | None = None
    requests: RequestLog | None = None


_pack_extra_fields = msgspec.msgpack.Encoder().encode
_unpack_extra_fields = msgspec.msgpack.Decoder(_ExtraFields).decode


def decode_text(content: bytes) -> str:
    """Decode a TEXT column leniently. Every connection uses this function as its `text_factory`.

    A flipped bit can turn a BLOB into TEXT with invalid UTF-8. Strict decoding would then fail the whole query with an
    error that does not look like corruption.
    """
    return content.decode("utf-8", "replace")


def record_row(key: bytes, state: ReplicaState) -> SqlRow:
    """Return the column values that store a key's state in the records table, including the checksums."""
    promised = state.promised
    record = state.record
    if record is None:
        return (key, promised, 0, 0, 0, b"", 0, None, 0, header_checksum((key, promised, *_NO_RECORD)), None)
    assert record.ballot > 0, "ballot 0 is reserved for rows without a record"
    content_type = record.content_type.encode("utf-8", _ANY_TEXT)
    value = record.value
    fences = pack_fences(record.fences) if record.fences else None
    header = (key, promised, record.ballot, record.version, record.weak, content_type, record.expires_at_ms, fences)
    checksum_of_value = value_checksum(value)
    checksum = header_checksum((*header, checksum_of_value, None if value is None else len(value)))
    return (*header, checksum_of_value, checksum, value)


def upsert_parameters(states: Iterable[tuple[bytes, ReplicaState]]) -> list[object]:
    """Return the parameters of schema.upsert_records for all these states, as one flat list.

    Each row has the columns of record_row(), then the extra fields, then the key hash. Every written row passes through
    this loop, so it computes the checksums of an ordinary record inline. The sqlite3 module binds an int or a bytearray
    several times faster than None, a bool or bytes, so the loop uses those types where that costs nothing.
    """
    parameters: list[object] = []
    content_type = ""
    encoded_type = bytearray()
    for key, state in states:
        record = state.record
        if record is None or record.fences:
            parameters += (*record_row(key, state), _extra_fields_column(key, record), hash_of(key))
            continue
        promised = state.promised
        ballot = record.ballot
        assert ballot > 0, "ballot 0 is reserved for rows without a record"
        version = record.version
        weak = 1 if record.weak else 0
        expires_at_ms = record.expires_at_ms
        if record.content_type != content_type:
            content_type = record.content_type
            encoded_type = bytearray(content_type, "utf-8", _ANY_TEXT)
        value = record.value
        size, checksum_of_value = (ABSENT, 0) if value is None else (len(value), crc32(value))
        numbers = pack_header_numbers(
            promised, ballot, version, weak, expires_at_ms, len(key), len(encoded_type), ABSENT, size, checksum_of_value
        )
        extra = 0 if record.ancestry is None and record.requests is None else _extra_fields_column(key, record)
        parameters += (
            bytearray(key), promised, ballot, version, weak, encoded_type, expires_at_ms, 0, checksum_of_value,
            crc32(numbers + key + encoded_type), value, extra, hash_of(key),
        )  # fmt: skip
    return parameters


def _extra_fields_column(key: bytes, record: Record | None) -> bytes | None:
    """Encode a record's extra fields with their own checksum. Return None if the record has none."""
    if record is None or (record.ancestry is None and record.requests is None):
        return None
    return append_checksum(key, _pack_extra_fields(_ExtraFields(record.ballot, record.ancestry, record.requests)))


def displaced_row(key: bytes, record: Record) -> SqlRow:
    """Return the column values that store an overwritten weak write until it is proposed again.

    They are those of a record row, without the Paxos promise.
    """
    row = record_row(key, ReplicaState(0, record))
    return (row[0], *row[2:])


def hint_row(number: int, hint: Hint) -> SqlRow:
    """Return the column values that store a hint (a write kept for an unreachable replica)."""
    record = displaced_row(hint.key, hint.record)
    targets = _pack_targets(hint.targets)
    checksum = hint_checksum(number, targets, hint.is_only_copy, record[_CHECKSUM_IN_DISPLACED])
    return (number, targets, hint.is_only_copy, checksum, *record)


def hint_of(row: SqlRow) -> Hint | CorruptState:
    """Decode the row of a hint (a write kept for an unreachable replica). Return CorruptState if it is corrupt."""
    number, targets, is_only_copy, checksum = row[:_HINT_COLUMN_COUNT]
    record_part = row[_HINT_COLUMN_COUNT:]
    state = state_of(record_part)
    if isinstance(state, CorruptState):
        return state
    is_valid = matches_checksum(hint_checksum, (number, targets, is_only_copy, record_part[CHECKSUM], checksum))
    if not is_valid or state.record is None:
        return CorruptState(
            f"a hint for key {key_for_error(record_part[0])} is corrupt: it does not match its checksum"
        )
    return Hint(record_part[0], state.record, _unpack_targets(targets), bool(is_only_copy))


def state_of(row: SqlRow) -> ReplicaState | CorruptState:
    """Decode a record row, with its value if that was selected. Return CorruptState if a checksum does not match."""
    corruption = find_row_corruption(row)
    if corruption is not None:
        return CorruptState(f"the record of key {key_for_error(row[0])} {corruption}")
    key, promised, ballot, version, weak, content_type, expires_at_ms, fences = row[:8]
    if ballot == NONE:
        return ReplicaState(promised)
    record = Record(
        ballot,
        version,
        bool(weak),
        row[_VALUE] if len(row) > _VALUE else None,
        content_type.decode("utf-8", _ANY_TEXT),
        expires_at_ms,
        None if fences is None else unpack_fences(fences),
    )
    if len(row) > _EXTRA_FIELDS and row[_EXTRA_FIELDS] is not None:
        extra = _unpack_extra_fields(strip_checksum(key, row[_EXTRA_FIELDS]) or b"")
        if extra.ballot == ballot:
            record = msgspec.structs.replace(record, ancestry=extra.ancestry, requests=extra.requests)
    return ReplicaState(promised, record)


def marks_of(row: SqlRow) -> bytes:
    """Return the marks of JSON patches in an intact row that was selected with its value."""
    if len(row) <= _EXTRA_FIELDS or row[_EXTRA_FIELDS] is None:  # Schema 5 may lack the column.
        return b""
    ancestry = _unpack_extra_fields(strip_checksum(row[0], row[_EXTRA_FIELDS]) or b"").ancestry
    return ancestry.marks if ancestry else b""


def summarize_row(row: SqlRow) -> RowSummary:
    """Convert a row that was listed by key hash into a RowSummary, without verifying the row's checksums.

    A numeric column that is corrupt and no longer holds an integer is reported as 0.
    """
    key, promised, ballot, version, is_null, expires_at_ms, fences, extra = row
    if not type(promised) is type(ballot) is type(version) is type(expires_at_ms) is int:
        numbers = (promised, ballot, version, expires_at_ms)
        promised, ballot, version, expires_at_ms = (number if type(number) is int else 0 for number in numbers)
    is_tombstone = bool(is_null) and ballot != NONE
    digest_of_fences = packed_fences_digest(fences) if type(fences) is bytes else 0
    digest_of_requests = 0
    if type(extra) is bytes and type(key) is bytes and (content := strip_checksum(key, extra)) is not None:
        decoded = _unpack_extra_fields(content)
        digest_of_requests = request_log_digest(decoded.requests) if decoded.ballot == ballot else 0
    return RowSummary(key, promised, ballot, version, is_tombstone, expires_at_ms, digest_of_fences, digest_of_requests)


def find_row_corruption(row: SqlRow) -> str | None:
    """Verify a record row. Return None if it is intact, or else a phrase such as "is corrupt: ..." for a message."""
    checksum_of_value, checksum, size = row[8 : SIZE + 1]
    covered: SqlRow = (*row[:CHECKSUM], size)
    try:
        if header_checksum(covered) != checksum:
            return "is corrupt: its header (ballots, content type, expiry, fencing tokens) does not match its checksum"
        if len(row) > _VALUE:
            value = row[_VALUE]
            if value_checksum(value) != checksum_of_value or (None if value is None else len(value)) != size:
                return "is corrupt: its value does not match its checksum"
        extra = row[_EXTRA_FIELDS] if len(row) > _EXTRA_FIELDS else None
        if extra is not None and strip_checksum(row[0], extra) is None:
            return "is corrupt: its history column does not match its checksum"  # The message gives the stored name.
    except struct.error, TypeError:
        return "is corrupt: a column has the wrong type"
    return None
