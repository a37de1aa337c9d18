"""Between records and registers and their rows: pure functions, both ways. Records have the checksums of a node's."""

from __future__ import annotations

from struct import Struct
from typing import NamedTuple
from zlib import crc32

from kvstore.storage.engine import CorruptState
from kvstore.storage.record import Record, ReplicaState
from kvstore.storage.shared_file.errors import EntryCorrupt
from kvstore.storage.sqlite.rows import SIZE, SqlRow, format_key, record_row, state_of

_LENGTHS = Struct("<3q")
_NUMBER = Struct("<q")
_ABSENT = -1


class RegisterRow(NamedTuple):
    """What a register's row holds."""

    value: bytes | None = None
    metadata: bytes | None = None


class ListedEntry(NamedTuple):
    """An entry of a scan: its record, without the value unless values were asked for."""

    key: bytes
    record: Record
    size: int


def entry_row(key: bytes, record: Record) -> SqlRow:
    """The row of `entries` for this record, in the order of PUT_ENTRY."""
    _, _, ballot, _, _, content_type, expires_at_ms, fences, value_checksum, checksum, value = record_row(
        key, ReplicaState(0, record)
    )
    return key, ballot, content_type, expires_at_ms, fences, value_checksum, checksum, value


def decode_entry_row(row: SqlRow) -> Record:
    """The record that a row holds; without its value, b"" stands for one that is there. Raises EntryCorrupt."""
    state = state_of(row)
    if isinstance(state, CorruptState) or state.record is None:
        reason = (
            state.reason if isinstance(state, CorruptState) else f"the entry of key {format_key(row[0])} has no version"
        )
        raise EntryCorrupt(reason)
    record = state.record
    if len(row) > SIZE + 1 or row[SIZE] is None:
        return record
    return Record(record.ballot, record.version, False, b"", record.content_type, record.expires_at_ms, record.fences)


def decode_listed_entry(row: SqlRow) -> ListedEntry:
    """An entry of a scan. Raises EntryCorrupt."""
    return ListedEntry(row[0], decode_entry_row(row), row[SIZE])


def register_row(key: bytes, register: RegisterRow) -> SqlRow:
    """The row of `registers`, in the order of PUT_REGISTER."""
    return key, _register_checksum(key, register), register.metadata, register.value


def decode_register_row(row: SqlRow) -> RegisterRow:
    """What a row of `registers` holds. Raises EntryCorrupt."""
    key, checksum, metadata, value = row
    register = RegisterRow(value, metadata)
    try:
        is_valid = _register_checksum(key, register) == checksum
    except TypeError:
        is_valid = False
    if not is_valid:
        raise EntryCorrupt(f"the register {format_key(key)} does not match its checksum: it has changed on disk")
    return register


def _register_checksum(key: bytes, register: RegisterRow) -> int:
    parts = (key, register.metadata, register.value)
    lengths = _LENGTHS.pack(*(_ABSENT if part is None else len(part) for part in parts))
    return crc32(b"".join((lengths, *(part for part in parts if part is not None))))


def file_checksum(last_version: int) -> int:
    """The checksum of what the file says about itself."""
    return crc32(_NUMBER.pack(last_version))
