"""Pure functions that convert between the file backend's SQLite rows and its key records and internal records.

Records use the same checksums as in a node's database.
"""

import struct
from collections.abc import Sequence
from contextlib import suppress
from struct import Struct
from typing import NamedTuple
from zlib import crc32

from msgspec.structs import replace

from kvstore.process.redaction import key_for_error
from kvstore.storage.engine import CorruptState
from kvstore.storage.record import Record, ReplicaState
from kvstore.storage.shared_file.errors import EntryCorrupt
from kvstore.storage.sqlite.integrity import ABSENT, header_checksums, matches_checksum
from kvstore.storage.sqlite.rows import SIZE, SqlRow, find_row_corruption, record_row, state_of

VERSION = 3
"""The index of the version in a row of the entries table."""
CONTENT_TYPE = 5
"""The index of the encoded content type in a row of the entries table."""
EXPIRES_AT = 6
"""The index of the expiry time in a row of the entries table."""
FENCES = 7
"""The index of the fencing tokens in a row of the entries table."""

_LENGTHS = Struct("<3q")
_NUMBER = Struct("<q")


class RegisterRow(NamedTuple):
    """The opaque value and metadata of a register: an internal record for a lock, a vote or an idempotency key."""

    value: bytes | None = None
    metadata: bytes | None = None


def entry_row(key: bytes, record: Record) -> SqlRow:
    """Return the parameters of PUT_ENTRY that store this record."""
    _, _, ballot, _, _, content_type, expires_at_ms, fences, value_checksum, checksum, value = record_row(
        key, ReplicaState(0, record)
    )
    return key, ballot, content_type, expires_at_ms, fences, value_checksum, checksum, value


def decode_entry_row(row: SqlRow) -> Record:
    """Decode a row of the entries table. If its value was not selected, b"" stands in for it. Raises EntryCorrupt."""
    state = state_of(row)
    if isinstance(state, CorruptState):
        raise EntryCorrupt(state.reason)
    if (record := state.record) is None:
        raise EntryCorrupt(f"the entry of key {key_for_error(row[0])} is corrupt: it has no version")
    if len(row) > SIZE + 1 or row[SIZE] is None:
        return record
    return Record(record.ballot, record.version, False, b"", record.content_type, record.expires_at_ms, record.fences)


def is_expired(row: SqlRow, now_ms: int) -> bool:
    expires_at_ms: int = row[EXPIRES_AT]
    return 0 < expires_at_ms <= now_ms


def tombstone_of(row: SqlRow, version: int) -> Record:
    """Return the record that deletes the value of a row at a version, and keeps its fencing tokens."""
    return replace(decode_entry_row(row).as_tombstone(), ballot=version, version=version)


def verified_row(row: SqlRow) -> SqlRow:
    """Return a row of the entries table after verifying its checksums. Raises EntryCorrupt."""
    if (corruption := find_row_corruption(row)) is not None:
        raise EntryCorrupt(f"the record of key {key_for_error(row[0])} {corruption}")
    return row


def verify_headers(rows: Sequence[SqlRow]) -> None:
    """Verify the header checksums of one or more non-deleted rows in bulk. Raises EntryCorrupt."""
    columns = zip(*rows, strict=True)
    keys, promises, ballots, versions, weak, types, expiries, fences, value_checksums, checksums, sizes = columns
    any_fences = None if fences.count(None) == len(rows) else fences
    with suppress(struct.error, TypeError):  # A column has the wrong type.
        expected = header_checksums(
            keys, promises, ballots, versions, weak, types, expiries, any_fences, value_checksums, sizes
        )
        if tuple(expected) == checksums:
            return
    for row in rows:  # Find the corrupt row, so that the error can name its key.
        verified_row(row)


def register_row(key: bytes, register: RegisterRow) -> SqlRow:
    """Return the SQL parameters that store a register (an internal record, such as the state of a lock)."""
    return key, _register_checksum(key, register), register.metadata, register.value


def decode_register_row(row: SqlRow) -> RegisterRow:
    """Verify and decode the row of a register (an internal record, such as a lock). Raises EntryCorrupt."""
    key, checksum, metadata, value = row
    register = RegisterRow(value, metadata)
    if not matches_checksum(_register_checksum, (key, register, checksum)):
        raise EntryCorrupt(f"the internal record {key_for_error(key)} is corrupt: it does not match its checksum")
    return register


def _register_checksum(key: bytes, register: RegisterRow) -> int:
    parts = (key, register.metadata, register.value)
    lengths = _LENGTHS.pack(*(ABSENT if part is None else len(part) for part in parts))
    return crc32(b"".join((lengths, *(part for part in parts if part is not None))))


def file_checksum(last_version: int) -> int:
    """Return the checksum that protects the file backend's version counter, the highest version assigned so far."""
    return crc32(_NUMBER.pack(last_version))
