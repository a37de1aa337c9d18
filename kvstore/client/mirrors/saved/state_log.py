"""The format in which a mirror saves its state: a header, a record with all keys, and a record for each later save.

Writers must hold a lock, and readers need none. A record counts as soon as its checksum matches, so it survives a
writer that is killed before the sync. The header says how far the log is synced, which tells damage from a torn append.
"""

import os
import struct
import zlib
from collections.abc import Iterable, Mapping
from functools import cache
from math import inf
from typing import NamedTuple

import msgspec

from kvstore.backends.file.boot_id import monotonic_clock_id
from kvstore.client.mirrors.contents import MirroredValue
from kvstore.client.mirrors.fallbacks import earlier_values, restore_earlier_values

MAGIC = b"kvstore mirror 1\n"
APPENDED_BYTES_MIN = 64 << 10
"""A log is compacted once the appended records exceed both this size and that of the first record."""
READ_ATTEMPTS = 3
"""A read that overlaps a write can find an invalid log."""
_HEADER = struct.Struct(f">{len(MAGIC)}s32sIQQ")
_FRAME = struct.Struct(">QI")
"""The length and the CRC-32 that precede a record."""
_HEADER_BYTES = _HEADER.size + 4

clock_id = cache(monotonic_clock_id)


class DamagedLog(Exception):
    pass


class ForeignLog(Exception):
    pass


class Stamp(msgspec.Struct, frozen=True):
    """Describes the state of the mirror that wrote a record."""

    is_atomic: bool = False
    clock_id: str = ""
    current_at_s: float = -inf
    changed_at_s: float = -inf
    token_digest: bytes = b""
    """Identifies a token that may read every key in the log. It is empty if no such token is known."""


class _Record(msgspec.Struct):
    stamp: Stamp
    puts: list[tuple[str, bytes, str, list[tuple[str, bytes]]]]
    """The key, the value, the version and the earlier values that setting() may need."""
    deletes: list[str]


class _Header(NamedTuple):
    magic: bytes
    source: bytes
    generation: int
    """A random number that changes with each compaction, and seeds the checksums of the records."""
    start: int
    synced_end: int


class StateLog:
    """What one process has read from a log or written to it. Each method that takes a descriptor can raise OSError."""

    def __init__(self, source: bytes, values: dict[str, MirroredValue]) -> None:
        """`source` is a digest of what is mirrored. The first read reports its differences from `values`."""
        self.values = values
        self.stamp = Stamp()
        self._header = _Header(MAGIC, source, -1, _HEADER_BYTES, _HEADER_BYTES)
        self._end = _HEADER_BYTES
        self._first_record_bytes = 0

    @property
    def generation(self) -> int:
        return self._header.generation

    @property
    def needs_compaction(self) -> bool:
        appended_bytes = self._end - self._header.start - self._first_record_bytes
        return appended_bytes > max(self._first_record_bytes, APPENDED_BYTES_MIN)

    def read(self, descriptor: int) -> set[str]:
        """Apply the new records, and return the keys that they change. Raise DamagedLog or ForeignLog."""
        for _ in range(READ_ATTEMPTS - 1):
            try:
                return self._read_once(descriptor)
            except DamagedLog:
                pass
        return self._read_once(descriptor)

    def _read_once(self, descriptor: int) -> set[str]:
        header = self._read_header(descriptor)
        size = os.fstat(descriptor).st_size
        is_rewritten = header.generation != self.generation or size < self._end
        start = header.start if is_rewritten else self._end
        records = _decode(os.pread(descriptor, size - start, start), header.generation) if size > start else []
        if (end := start + sum(length for _, length in records)) < header.synced_end:
            raise DamagedLog("it is damaged or truncated")
        earlier, values = self.values, {} if is_rewritten else self.values
        changed = set()
        for record, _ in records:
            for key, value, version, predecessors in record.puts:
                found = earlier.get(key)
                if not found or (found.version, found.value, earlier_values(found)) != (version, value, predecessors):
                    found = MirroredValue(key, value, version)
                    restore_earlier_values(found, predecessors)
                values[key] = found
                changed.add(key)
            for key in record.deletes:
                values.pop(key, None)
                changed.add(key)
            self.stamp = record.stamp
        if is_rewritten:
            changed.update(earlier)
            self._first_record_bytes = records[0][1] if records else 0
        self.values, self._header, self._end = values, header, end
        return changed

    def _read_header(self, descriptor: int) -> _Header:
        data = os.pread(descriptor, _HEADER_BYTES, 0)
        if not data.startswith(MAGIC) or data != _with_checksum(data[: _HEADER.size]):
            raise DamagedLog("it is damaged, or has an unknown format")
        header = _Header(*_HEADER.unpack_from(data))
        if header.source != self._header.source:
            raise ForeignLog("it belongs to another address or prefix")
        return header

    def begin_empty(self, descriptor: int) -> None:
        """Start a log without its first record, for readers that inherit this object."""
        self._write_header(descriptor, self._header._replace(generation=0))

    def append(self, descriptor: int, changes: Mapping[str, MirroredValue | None], stamp: Stamp) -> None:
        deletes = [key for key, value in changes.items() if value is None]
        data = _encode(filter(None, changes.values()), deletes, stamp, self.generation)
        _write_all(descriptor, data, self._end)
        self._end += len(data)
        self.stamp = stamp
        for key, value in changes.items():
            if value is None:
                del self.values[key]
            else:
                self.values[key] = value

    def mark_synced(self, descriptor: int) -> None:
        self._write_header(descriptor, self._header._replace(synced_end=self._end))

    def rewrite(self, descriptor: int, *, in_place: bool = False) -> None:
        """Write all values as one record. With `in_place`, the old records stay valid until the new one is complete."""
        generation = int.from_bytes(os.urandom(4))
        data = _encode(self.values.values(), [], self.stamp, generation)
        start = self._end if in_place and _HEADER_BYTES + len(data) > self._header.start else _HEADER_BYTES
        end = start + len(data)
        _write_all(descriptor, data, start)
        self._write_header(descriptor, self._header._replace(generation=generation, start=start, synced_end=end))
        self._end, self._first_record_bytes = end, len(data)
        os.ftruncate(descriptor, end)

    def _write_header(self, descriptor: int, header: _Header) -> None:
        _write_all(descriptor, _with_checksum(_HEADER.pack(*header)), 0)
        self._header = header


def _encode(values: Iterable[MirroredValue], deletes: list[str], stamp: Stamp, generation: int) -> bytes:
    puts = [(each.key, each.value, each.version, earlier_values(each)) for each in values]
    body = msgspec.msgpack.encode(_Record(stamp, puts, deletes))
    return _FRAME.pack(len(body), zlib.crc32(body, generation)) + body


def _decode(data: bytes, generation: int) -> list[tuple[_Record, int]]:
    """Return the records before the first invalid one, each with the number of bytes that it takes."""
    records = []
    rest = memoryview(data)
    while len(rest) > _FRAME.size:
        length, checksum = _FRAME.unpack_from(rest)
        body, rest = rest[_FRAME.size :][:length], rest[_FRAME.size :][length:]
        if len(body) != length or zlib.crc32(body, generation) != checksum:
            break
        try:
            records.append((msgspec.msgpack.decode(body, type=_Record), _FRAME.size + length))
        except msgspec.DecodeError, UnicodeDecodeError:
            break
    return records


def _with_checksum(data: bytes) -> bytes:
    return data + zlib.crc32(data).to_bytes(4)


def _write_all(descriptor: int, data: bytes, offset: int) -> None:
    written = 0
    while written < len(data):
        written += os.pwrite(descriptor, memoryview(data)[written:], offset + written)
