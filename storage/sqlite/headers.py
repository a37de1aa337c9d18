"""Reads and verifies the headers of many rows with one query.

The query returns a single row of concatenated columns. Fetching a row for each key would make the reading thread
compete with the event loop for the GIL once for each key.
"""

from __future__ import annotations

import struct
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from kvstore.storage.engine import ABSENT_KEY, KeyHeader
from kvstore.storage.record import INTENT_TYPE
from kvstore.storage.sqlite.integrity import ABSENT, header_checksums
from kvstore.storage.sqlite.ranges.columns import SEPARATOR, bytes_of, concatenated, numbers_of
from kvstore.storage.sqlite.rows import SqlRow

KEYS_PER_QUERY = (64, 256, 960)
"""The numbers of keys that one query can take. Older versions of SQLite allow at most 999 parameters."""

_NUMBERS = ("promised", "ballot", "origin", "weak", "expires_at_ms", "value_checksum", "checksum")
_IS_PLAIN = f"NOT weak AND fences IS NULL AND history IS NULL AND content_type <> x'{INTENT_TYPE.encode().hex()}'"
_COLUMNS = (
    concatenated("key"),
    concatenated("' ' || content_type"),  # Some versions of SQLite drop leading empty strings.
    *(f"group_concat({column})" for column in (*_NUMBERS, f"ifnull(length(value), {ABSENT})", _IS_PLAIN)),
)
_QUERIES = {
    size: f"SELECT {', '.join(_COLUMNS)} FROM records WHERE key IN (?{', ?' * (size - 1)})" for size in KEYS_PER_QUERY
}


async def load_headers(
    fetch: Callable[[str, Sequence[Any]], Awaitable[list[SqlRow]]], keys: list[bytes]
) -> dict[bytes, KeyHeader]:
    """Return the result of StorageEngine.load_headers for keys that are not in the state journal."""
    headers: dict[bytes, KeyHeader] = {}
    for start in range(0, len(keys), KEYS_PER_QUERY[-1]):
        chunk = keys[start : start + KEYS_PER_QUERY[-1]]
        size = next(size for size in KEYS_PER_QUERY if size >= len(chunk))
        (columns,) = await fetch(_QUERIES[size], chunk + chunk[-1:] * (size - len(chunk)))
        try:
            headers |= _verified_headers(chunk, columns)
        except (ValueError, TypeError, struct.error):
            continue  # A row is corrupt. Loading the keys one by one shows which.
    return headers


def _verified_headers(wanted: list[bytes], columns: SqlRow) -> dict[bytes, KeyHeader]:
    """Decode the result of a query. Raises ValueError, TypeError or struct.error if it contains a corrupt row."""
    headers = dict.fromkeys(wanted, ABSENT_KEY)
    if columns[-1] is None:
        return headers
    count = len(headers)
    keys = bytes_of(columns[0]).split(SEPARATOR)
    types = bytes_of(columns[1])[1:].split(SEPARATOR + b" ")
    promises, ballots, versions, weak, expiries, of_values, checksums, sizes, are_plain = map(numbers_of, columns[2:])
    computed = header_checksums(keys, promises, ballots, versions, weak, types, expiries, None, of_values, sizes)
    headers.update(zip(keys, map(KeyHeader, promises, ballots, versions, map(ABSENT.__ne__, sizes)), strict=True))
    if len(headers) != count or len(set(keys)) != len(keys):
        raise ValueError("the index has returned the row of another key")
    if computed != checksums or not all(are_plain):
        for key, is_plain, actual, stored in zip(keys, are_plain, computed, checksums, strict=True):
            if not is_plain or actual != stored:
                del headers[key]
    return headers
