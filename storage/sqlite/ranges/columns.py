"""Concatenates a column of many rows into one SQL value, and splits that value again. pieces.py explains why."""

import sqlite3
from contextlib import closing
from functools import cache

import msgspec

SEPARATOR = b"\xff"
"""The byte between concatenated keys or content types. Both are UTF-8, which never contains it."""
_decode_numbers = msgspec.json.Decoder(list[int]).decode


def concatenated(column: str, condition: str = "", separator: bytes = SEPARATOR) -> str:
    """Return the SQL that concatenates a BLOB column. bytes_of() decodes the result."""
    if concatenates_nul_bytes():
        return f"CAST(group_concat({column}, x'{separator.hex()}') {condition} AS BLOB)"
    return f"group_concat(hex({column}), '{separator.hex()}') {condition}"


def bytes_of(joined: bytes | str | None) -> bytes:
    """Decode the result of the SQL that concatenated() returns."""
    return bytes.fromhex(joined) if isinstance(joined, str) else joined or b""


def numbers_of(joined: str | None) -> list[int]:
    """Decode the result of group_concat() for an INTEGER column."""
    return _decode_numbers(f"[{joined or ''}]")


def numbers_by_key(joined_keys: bytes | str | None, joined_numbers: str | None) -> dict[bytes, int]:
    """Decode a column of keys and a column of numbers, and return the number of each key."""
    if joined_numbers is None:
        return {}
    return dict(zip(bytes_of(joined_keys).split(SEPARATOR), numbers_of(joined_numbers), strict=True))


@cache
def concatenates_nul_bytes() -> bool:
    """Return True if SQLite's group_concat() keeps the bytes after a NUL byte. Older versions of SQLite drop them."""
    with closing(sqlite3.connect(":memory:")) as connection:
        (joined,) = connection.execute("SELECT CAST(group_concat(x'00ff') AS BLOB)").fetchone()
    return bool(joined == b"\0\xff")
