"""Reads JSON Lines, a plain object, and the documents that `kvstore list`, `etcdctl get` and `consul kv export` print.

A file may have several such documents in a row, so that the outputs of several commands can be concatenated.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from tempfile import SpooledTemporaryFile
from typing import Any

import msgspec

from kvstore.tools.transfer.formats.json_scanner import JsonScanner
from kvstore.tools.transfer.formats.records import (
    KNOWN_FIELDS,
    InvalidInput,
    Position,
    Record,
    Records,
    Warnings,
    decode_base64,
    field_name,
    record_from_fields,
)
from kvstore.tools.transfer.formats.text_source import TextSource

HELD_BYTES_MAX = 1 << 20
"""How many bytes of the keys that wait for the first value of an etcd dump stay in memory. The rest go to disk."""
ETCD_DUMP_FIELDS = frozenset(("header", "kvs", "more", "count"))
LISTING_FIELDS = frozenset(("keys", "next"))

_ETCD_KEY_FIELDS = frozenset(("key", "value", "lease", "version", "create_revision", "mod_revision"))
_CONSUL_KEY_FIELDS = frozenset(
    ("key", "value", "flags", "namespace", "partition", "session", "lockindex", "createindex", "modifyindex")
)
"""The fields of a key in Consul's export and in its HTTP API."""
_Fields = dict[str, Any]
_Converter = Callable[[Warnings, Position, _Fields], Record]
"""Converts the fields of one JSON object to a record, or raises ValueError."""


def read_json_lines(source: TextSource) -> Records:
    """Read objects with a key and a value. An object may span several lines, and objects may be in an array."""
    return _read_objects(source, _plain_record)


def read_json_object(source: TextSource) -> Records:
    """Read one object in which each name is a key. A nested object or an array is one value."""
    scanner = JsonScanner(source)
    if scanner.peek() == "[":
        raise InvalidInput(scanner.position, "this is an array, not an object; for records, pass --format jsonl")
    for name in scanner.members() if scanner.peek() else ():
        position = scanner.position
        value, text = scanner.value()
        fields = {"key": name, "value": value if isinstance(value, str | None) else msgspec.Raw(text.encode())}
        try:
            if not name:
                raise ValueError("the name is empty, so it cannot be a key")
            yield _plain_record(source.warnings, position, fields)
        except ValueError as error:
            yield _invalid_record(position, error)
    if scanner.peek():
        raise InvalidInput(scanner.position, "more text follows the object; put each object in a file of its own")


def read_consul(source: TextSource) -> Records:
    """Read the output of `consul kv export`."""
    return _read_objects(source, _consul_record)


def read_listing(source: TextSource) -> Records:
    """Read the output of `kvstore list --values`."""
    scanner = JsonScanner(source)
    while scanner.peek():
        start = scanner.position
        has_keys = False
        for name in map(field_name, scanner.members()):
            _warn_of_ignored(source.warnings, scanner.position, {name} - LISTING_FIELDS)
            if name == "keys":
                has_keys = True
                yield from (_read_record(scanner, source.warnings, _plain_record) for _ in scanner.elements())
            elif scanner.value()[0] and name == "next":
                source.warnings.add(scanner.position, "this is one page of a listing, and the store had more keys")
        if not has_keys:
            raise InvalidInput(start, 'the field "keys" is missing, so this is not the output of `kvstore list`')


def read_etcd(source: TextSource, *, allow_empty: bool = False) -> Records:
    """Read the output of `etcdctl get -w json`. With `allow_empty`, accept a dump in which no key has a value."""
    scanner = JsonScanner(source)
    summary: _Fields = {}
    while scanner.peek():
        start = scanner.position
        summary = {}
        for name in map(field_name, scanner.members()):
            _warn_of_ignored(source.warnings, scanner.position, {name} - ETCD_DUMP_FIELDS)
            if name == "kvs":
                summary[name] = True
                records = (_read_record(scanner, source.warnings, _etcd_record) for _ in scanner.elements())
                yield from records if allow_empty else _require_a_value(records)
            elif (value := scanner.value()[0]) is not None and name in ("header", "count", "more"):
                summary[name] = value
        if "kvs" not in summary and "header" not in summary:
            raise InvalidInput(start, 'the field "kvs" is missing, so this is not the output of `etcdctl get -w json`')
        if "kvs" not in summary and summary.get("count"):
            raise InvalidInput(start, "the dump has a count but no keys; run etcdctl without --count-only")
    if summary.get("more"):
        cause = 'the dump ends with "more": true, so etcd has keys that are not in it; run etcdctl without --limit'
        yield InvalidInput(scanner.position, cause)


def _require_a_value(records: Records) -> Records:
    """Hold back the records of an etcd dump until one has a value, and raise InvalidInput if none has.

    etcdctl omits an empty value, so a dump that was made with --keys-only looks like a dump of empty values. Importing
    it would erase the values of existing keys.
    """
    with SpooledTemporaryFile(HELD_BYTES_MAX, "w+") as held:
        first = None
        for record in records:
            if isinstance(record, Record) and record.value:
                break
            first = first or record.position
            entry = {"key": record.key} if isinstance(record, Record) else {"error": str(record)}
            held.write(json.dumps([record.position, entry]) + "\n")
        else:
            if first is None:
                return
            raise InvalidInput(
                first,
                "no key in the dump has a value; run etcdctl without --keys-only, or pass --allow-empty if all values "
                "really are empty",
            )
        held.seek(0)
        for numbers, entry in map(json.loads, held):
            position = Position(*numbers)
            yield Record(position, entry["key"], b"") if "key" in entry else InvalidInput(position, entry["error"])
    yield record
    yield from records


def _read_objects(source: TextSource, convert: _Converter) -> Records:
    scanner = JsonScanner(source)
    while start := scanner.peek():
        for _ in scanner.elements() if start == "[" else [scanner.position]:
            yield _read_record(scanner, source.warnings, convert)


def _read_record(scanner: JsonScanner, warnings: Warnings, convert: _Converter) -> Record | InvalidInput:
    position = scanner.position
    pairs, text = scanner.value()
    try:
        return convert(warnings, position, _fields_of(pairs, text))
    except ValueError as error:
        return _invalid_record(position, error)


def _invalid_record(position: Position, error: ValueError) -> InvalidInput:
    if isinstance(error, msgspec.DecodeError):  # The scanner has already found all other syntax errors.
        return InvalidInput(position, "a string in the value has a lone surrogate, which is not valid text")
    return InvalidInput(position, error)


def _fields_of(pairs: object, text: str) -> _Fields:
    """Return an object's fields by their standard names. A value that is not a string or null becomes msgspec.Raw."""
    if not isinstance(pairs, tuple):
        raise ValueError('a record must be a JSON object, such as {"key": "colour", "value": "blue"}')
    fields: _Fields = {}
    for original_name, value in pairs:
        if (name := field_name(original_name)) in fields:
            raise ValueError(f"the field {name!r:.40} appears twice")
        fields[name] = value
        if name == "value" and not isinstance(value, str | None):  # The original text has every digit of a number.
            fields[name] = msgspec.json.decode(text, type=dict[str, msgspec.Raw])[original_name]
    return fields


def _plain_record(warnings: Warnings, position: Position, fields: _Fields) -> Record:
    if isinstance(value := fields.get("value"), msgspec.Raw):
        fields["value"] = msgspec.json.format(bytes(value), indent=-1).decode()
        fields["content_type"] = fields.get("content_type") or "application/json"
    record = record_from_fields(position, fields)
    _warn_of_ignored(warnings, position, fields.keys() - KNOWN_FIELDS)
    if fields.get("expires_in"):
        warnings.add(position, '"expires_in" counts from the import, because the file does not say when it was made')
    return record


def _etcd_record(warnings: Warnings, position: Position, fields: _Fields) -> Record:
    key = decode_base64("key", fields.get("key"))
    try:
        record = Record(position, key.decode(), _base64_value(fields))
    except UnicodeDecodeError:
        raise ValueError(f"the key {repr(key)[1:]:.80} is not UTF-8, which kvstore requires") from None
    _warn_of_ignored(warnings, position, fields.keys() - _ETCD_KEY_FIELDS)
    if fields.get("lease") not in (None, 0, "0"):
        warnings.add(position, "the key had a lease in etcd, but it will not expire, because the dump has no TTLs")
    return record


def _consul_record(warnings: Warnings, position: Position, fields: _Fields) -> Record:
    if not isinstance(key := fields.get("key"), str):
        raise ValueError('the field "key" is missing or is not a string')
    if "value" not in fields:
        raise ValueError('the field "value" is missing')
    for name in sorted(fields.keys() - _CONSUL_KEY_FIELDS):
        warnings.add_ignored(
            position,
            "fields",
            f"the field {name!r:.40} is ignored, and the value is decoded from base64 as in a Consul export; pass "
            "--format jsonl if the values are text",
        )
    if fields.get("flags") not in (None, 0, "0"):
        warnings.add(position, "the key's Consul flags are ignored, because kvstore has no flags")
    for name in ("namespace", "partition"):
        if fields.get(name) not in (None, "", "default"):
            warnings.add(position, f"the key's Consul {name} is ignored; use --prefix to keep {name}s apart")
    return Record(position, key, _base64_value(fields))


def _base64_value(fields: _Fields) -> bytes:
    return b"" if fields.get("value") is None else decode_base64("value", fields["value"])


def _warn_of_ignored(warnings: Warnings, position: Position, names: set[str]) -> None:
    for name in sorted(names):
        warnings.add_ignored(position, "fields", f"the field {name!r:.40} is ignored")
