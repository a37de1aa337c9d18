"""The SQL columns that hold the live rows of a key range, and the decoding and verification of those columns."""

from collections.abc import Sequence
from io import BytesIO
from typing import Any
from zlib import crc32

from kvstore.process.redaction import key_for_error
from kvstore.storage.engine import StorageError
from kvstore.storage.live_row import LiveRow
from kvstore.storage.sqlite.integrity import header_checksums
from kvstore.storage.sqlite.ranges.columns import SEPARATOR, bytes_of, concatenated, numbers_of

_HEADER_NUMBERS = ("promised", "ballot", "origin", "weak", "expires_at_ms", "value_checksum", "checksum")


def row_columns(size: str, condition: str, fenced: str) -> list[str]:
    """Return the columns that verified_rows() decodes, apart from the values. The last two arguments are filters."""
    numbers = [f"group_concat({column}) {condition}" for column in (*_HEADER_NUMBERS, size)]
    fences = [concatenated("key", fenced), f"group_concat(hex(fences)) {fenced}"]
    return [concatenated("key", condition), concatenated("content_type", condition), *numbers, *fences]


def verified_rows(columns: Sequence[Any]) -> list[LiveRow]:
    """Decode the concatenated columns of live rows, and verify their checksums. Raises StorageError if one is wrong."""
    keys = bytes_of(columns[0]).split(SEPARATOR)
    types = bytes_of(columns[1]).split(SEPARATOR)
    promises, ballots, versions, weak, expiries, value_checksums, checksums, sizes = map(numbers_of, columns[2:10])
    fences = None
    if columns[10] is not None:
        fenced_keys = bytes_of(columns[10]).split(SEPARATOR)
        by_key = dict(zip(fenced_keys, map(bytes.fromhex, columns[11].split(",")), strict=True))
        fences = list(map(by_key.get, keys))
    computed = header_checksums(
        keys, promises, ballots, versions, weak, types, expiries, fences, value_checksums, sizes
    )
    _check_equal(keys, computed, checksums, "its header")
    values: Sequence[bytes | None] = [None] * len(keys)
    if len(columns) > 12:
        values = found = list(map(BytesIO(bytes_of(columns[12])).read, sizes))
        _check_equal(keys, list(map(crc32, found)), value_checksums, "its value")
    texts = {content_type: content_type.decode("utf-8", "surrogatepass") for content_type in set(types)}
    return list(map(LiveRow, keys, versions, values, map(texts.__getitem__, types), expiries, sizes, strict=False))


def _check_equal(keys: list[bytes], computed: list[int], stored: list[int], part: str) -> None:
    if computed != stored:
        key = next(key for key, *pair in zip(keys, computed, stored, strict=True) if pair[0] != pair[1])
        raise StorageError(
            f"Listing failed: the record of key {key_for_error(key)} is corrupt: {part} does not match its checksum. "
            "Read that key to repair it from its replicas."
        )
