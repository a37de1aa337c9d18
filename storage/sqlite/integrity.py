"""Row checksums, which detect what SQLite does not: a flipped bit inside a value, a ballot or a promise.

Each record row has two CRC-32 checksums. The value checksum covers the value. The header checksum covers the other
columns, the value checksum and the value's length, so a header can be verified without reading the value. It also
covers the length and presence of every field, so bytes cannot shift between neighbouring fields and an empty value
differs from a missing one.

CRC-32 detects every error burst of up to 32 bits. It does not protect against an attacker, who could also rewrite the
checksum.
"""

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import repeat
from struct import Struct
from typing import Any
from zlib import crc32

ABSENT = -1
"""The length that the header checksum uses for a column that is NULL."""
pack_header_numbers = Struct("<10q").pack
"""Encodes the numbers that the header checksum covers. header_checksum() defines their order."""
_HINT = Struct("<4q")
_LENGTH = Struct("<q")
_TRAILER = Struct("<I")

Header = tuple[bytes, int, int, int, int, bytes, int, bytes | None, int, int | None]
"""The columns of a record row before its header checksum, followed by the length of its value."""


class ChecksumMismatch(Exception):
    """A journal entry or a row of hash tree leaves does not match its checksum."""


def value_checksum(value: bytes | None) -> int:
    """Return the CRC-32 of a value, or 0 if there is no value."""
    return 0 if value is None else crc32(value)


def header_checksum(header: Header) -> int:
    """Return the checksum of a record row's header. Raises struct.error or TypeError if a column is invalid."""
    key, promised, ballot, version, weak, content_type, expires_at_ms, fences, checksum_of_value, value_size = header
    fences_size = ABSENT if fences is None else len(fences)
    lengths = len(key), len(content_type), fences_size, ABSENT if value_size is None else value_size
    numbers = pack_header_numbers(promised, ballot, version, weak, expires_at_ms, *lengths, checksum_of_value)
    return crc32(b"".join((numbers, key, content_type, fences or b"")))


def header_checksums(
    keys: Sequence[bytes],
    promises: Iterable[int],
    ballots: Iterable[int],
    versions: Iterable[int],
    weak: Iterable[int],
    content_types: Sequence[bytes],
    expiries_ms: Iterable[int],
    fences: Iterable[bytes | None] | None,
    value_checksums: Iterable[int],
    value_sizes: Iterable[int],
) -> list[int]:
    """Return header_checksum() of many rows that have values, given as columns. `fences` is None if no row has any."""
    numbers = (promises, ballots, versions, weak)
    if fences is not None:
        columns = (keys, *numbers, content_types, expiries_ms, fences, value_checksums, value_sizes)
        return list(map(header_checksum, zip(*columns, strict=False)))
    lengths = (map(len, keys), map(len, content_types), repeat(ABSENT), value_sizes)
    headers = map(pack_header_numbers, *numbers, expiries_ms, *lengths, value_checksums, strict=False)
    return list(map(crc32, map(b"".join, zip(headers, keys, content_types, strict=True))))


def append_checksum(key: bytes, content: bytes) -> bytes:
    """Return `content` followed by a checksum of it and of the key. This protects columns that the row's checksum
    omits.
    """
    return content + _TRAILER.pack(crc32(content, crc32(key)))


def strip_checksum(key: bytes, column: bytes) -> bytes | None:
    """Undo append_checksum(): return the content without its checksum, or None if the checksum does not match."""
    content = column[: -_TRAILER.size]
    return content if append_checksum(key, content) == column else None


def hint_checksum(number: int, targets: bytes, is_only_copy: int, checksum_of_record: int) -> int:
    """Return the checksum of a hint (a write kept for an unreachable replica). It covers the record's checksum."""
    return crc32(targets, crc32(_HINT.pack(number, is_only_copy, len(targets), checksum_of_record)))


def blob_checksum(number: int, content: bytes) -> int:
    """Return the checksum of a numbered blob, such as a chunk of hash tree leaves or a journal entry."""
    return crc32(content, crc32(_LENGTH.pack(number)))


def metadata_checksum(name: str, value: bytes) -> int:
    """Return the checksum of a node metadata entry, which covers its name and its value."""
    encoded = name.encode()
    return crc32(b"".join((_LENGTH.pack(len(encoded)), encoded, value)))


def directory_checksum(incarnation: str, commit_sequence: int) -> int:
    """Return the checksum of a data directory's incarnation and its count of commits."""
    return crc32(_LENGTH.pack(commit_sequence) + incarnation.encode())


def matches_checksum(checksum_of: Callable[..., int], row: tuple[Any, ...]) -> bool:
    """Return True if the last column of `row` is the checksum of the others. Wrong column types give False."""
    try:
        return bool(checksum_of(*row[:-1]) == row[-1])
    except AttributeError, TypeError, struct.error:
        return False


def verified_blobs(rows: Iterable[tuple[Any, Any, Any]]) -> Iterator[tuple[int, bytes]]:
    """Yield the number and the content of rows that end with their blob_checksum(). Raises ChecksumMismatch."""
    for row in rows:
        if not matches_checksum(blob_checksum, row):
            raise ChecksumMismatch
        yield row[:2]
