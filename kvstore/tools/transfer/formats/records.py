"""The records that the readers of all formats produce, and the named fields that JSON and CSV records share."""

import binascii
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, NamedTuple

import msgspec

from kvstore.api.limits import TTL_S_MAX, TTL_S_MIN
from kvstore.api.parsers import text_values

VALUE_FIELDS = ("value", "value_base64")
"""The fields that can hold a record's value."""
EXPIRY_FIELDS = ("expires_at", "expires_in", "ttl")
"""The fields that can say when a record expires."""
IMPORTED_FIELDS = frozenset(("key", "content_type", *VALUE_FIELDS, *EXPIRY_FIELDS))
KNOWN_FIELDS = IMPORTED_FIELDS | {"version", "size", "last_modified"}
"""The fields that a JSON record may have. `list` and `get` print the additional ones, and the store sets them."""
IGNORED_NAMES_MAX = 20
"""The most ignored columns that get a warning each."""
WINDOWS_PATH = re.compile(r"[A-Za-z]:\\[^\\]|\\\\\w[\w.-]*\\[^\\]")
"""Matches the start of a Windows path whose backslashes are not escaped."""

_RECORD_FIX = (
    'write records such as {"key": "colour", "value": "blue"}, or pass --format json-object if the file is one object '
    "of names and values"
)
_STANDARD_NAMES = {name.replace("_", ""): name for name in KNOWN_FIELDS}
_NAME_SEPARATORS = re.compile(r"[\s_-]+")
_parse_ttl = text_values.seconds(TTL_S_MIN, TTL_S_MAX)
_parse_remaining_time = text_values.seconds(0, TTL_S_MAX)


class Position(NamedTuple):
    """The place in a file where a record starts."""

    line: int
    entry: int | None = None
    """The record's number within a JSON array, counted from 1. A whole array is often on one line."""

    def __str__(self) -> str:
        return f"line {self.line}" if self.entry is None else f"line {self.line}, entry {self.entry}"


class Record(msgspec.Struct, gc=False):
    """One key of a file, with its value."""

    position: Position
    key: str
    value: bytes
    content_type: str | None = None
    expiry: datetime | float | None = None
    """The time at which the value expires, or its TTL in seconds, or None if it never expires."""

    def ttl_s(self) -> float | None:
        """Return the TTL for a write that is sent now. It is negative if the value has expired."""
        if isinstance(self.expiry, datetime):
            return (self.expiry - datetime.now(UTC)).total_seconds()
        return self.expiry


class InvalidInput(Exception):
    """A problem at one place of a file. The message is a clause that gives the cause and, if possible, the fix."""

    def __init__(self, position: Position, cause: object) -> None:
        super().__init__(str(cause))
        self.position = position


Records = Iterator[Record | InvalidInput]
"""What a reader yields."""


class Warnings:
    """Counts the places where the author of a file may expect another result.

    A warning leaves the exit code at 0. Data that would be dropped or changed is an InvalidInput instead.
    """

    def __init__(self) -> None:
        self._found: dict[str, tuple[Position, int]] = {}
        self._ignored = Counter[str]()

    def add_ignored(self, position: Position, kind: str, text: str) -> None:
        """Warn of a column that the user did not choose. These warnings are limited, because a file can have many."""
        if text not in self._found:
            if self._ignored[kind] >= IGNORED_NAMES_MAX:
                text = f"further {kind} are ignored too, and are not listed"
            self._ignored[kind] += 1
        self.add(position, text)

    def add(self, position: Position, text: str) -> None:
        """Add a warning that is always shown. Its text must not vary with the data."""
        first, count = self._found.get(text, (position, 0))
        self._found[text] = first, count + 1

    def messages(self) -> list[str]:
        """Return each warning once, with its first position and the number of further occurrences."""
        return [
            f"{first}{f' and {count - 1:,} more' if count > 1 else ''}: {text}"
            for text, (first, count) in [*self._found.items()]
        ]


def field_name(text: str) -> str:
    """Return the standard spelling of a field or column name, such as `content_type` for `Content-Type`."""
    if text in KNOWN_FIELDS:
        return text
    return _STANDARD_NAMES.get(_NAME_SEPARATORS.sub("", text).lower(), text.strip().lower())


def would_be_lost(kind: str, name: str) -> str:
    """Return the error message for a field or a column that kvstore cannot store."""
    return f"the {kind} {name!r:.40} would be lost; to import without it, pass --ignore-field {name!r:.40}"


def record_from_fields(position: Position, fields: Mapping[str, Any]) -> Record:
    """Convert the named fields of a JSON object or a CSV row to a record. Raise ValueError if they are invalid."""
    key = fields.get("key")
    if type(key) not in (str, int):
        raise ValueError(f'the field "key" {"must be a string" if "key" in fields else "is missing"}; {_RECORD_FIX}')
    content_type = fields.get("content_type")
    if not isinstance(content_type, str | None):
        raise ValueError('the field "content_type" must be a string')
    return Record(position, str(key), _value(fields), content_type or None, _expiry(fields))


def decode_base64(name: str, text: object) -> bytes:
    """Decode the base64 text of the field `name`. Raise ValueError if it is not valid."""
    with suppress(ValueError):
        if isinstance(text, str):
            return binascii.a2b_base64("".join(text.split()), strict_mode=True)
    raise ValueError(f'the field "{name}" is not valid base64')


def _value(fields: Mapping[str, Any]) -> bytes:
    text, encoded = fields.get("value"), fields.get("value_base64")
    if encoded is not None:
        if text and encoded:
            raise ValueError('the record has both "value" and "value_base64"; remove one of them')
        if not text:
            return decode_base64("value_base64", encoded)
    if text is None:
        if "value" in fields:
            raise ValueError('the value is null, which is ambiguous; write "" for an empty value, or "null" for text')
        if "size" in fields or fields.get("is_prefix"):
            raise ValueError("the listing has no value for this key; run `kvstore list --values` without --delimiter")
        raise ValueError(f'the field "value" is missing; {_RECORD_FIX}')
    try:
        return str(text).encode()
    except UnicodeEncodeError:
        raise ValueError('the value has a lone surrogate, which is not valid text; use "value_base64"') from None


def _expiry(fields: Mapping[str, Any]) -> datetime | float | None:
    names = [name for name in EXPIRY_FIELDS if fields.get(name) is not None and str(fields[name]).strip()]
    if not names:
        return None
    if len(names) > 1:
        raise ValueError(f'the record has both "{names[0]}" and "{names[1]}"; remove one of them')
    name, text = names[0], str(fields[names[0]]).strip()
    if name == "expires_at":
        return _parse_time(text)
    try:
        return _parse_ttl(text) if name == "ttl" else _parse_remaining_time(text)
    except ValueError:
        raise ValueError(
            f'"{name}" is {text!r:.40}, but it must be a time from 0.1 seconds to ten years, such as 30, 2.5 or 5m; '
            "leave it out for a key that never expires"
        ) from None


def _parse_time(text: str) -> datetime:
    with suppress(ValueError):
        time = datetime.fromisoformat(text.upper())
        if time.tzinfo is not None:
            return time
    raise ValueError(
        f'"expires_at" is {text!r:.40}, but it must be an ISO 8601 time with a time zone, such as 2030-01-31T12:00:00Z'
    )
