"""Reads JSON Lines, a plain object, and the documents that `kvstore list`, `etcdctl get` and `consul kv export` print.

A file may have several such documents in a row, so that the outputs of several commands can be concatenated.
"""

import json
from collections.abc import Callable
from itertools import chain
from tempfile import SpooledTemporaryFile
from typing import Any

import msgspec

from kvstore.tools.transfer.formats.json_scanner import TOO_DEEP, JsonScanner
from kvstore.tools.transfer.formats.records import (
    KNOWN_FIELDS,
    InvalidInput,
    Position,
    Record,
    Records,
    decode_base64,
    field_name,
    record_from_fields,
    would_be_lost,
)
from kvstore.tools.transfer.formats.text_source import TOO_LONG, TextSource, room_in_record

HELD_BYTES_MAX = 1 << 20
"""How many bytes of the keys that wait for the first value of an etcd dump stay in memory. The rest go to disk."""
FIELDS_MAX = 10_000
"""The most fields of a large record."""
ETCD_DUMP_FIELDS = frozenset(("header", "kvs", "more", "count"))
LISTING_FIELDS = frozenset(("keys", "next"))

_ETCD_KEY_FIELDS = frozenset(("key", "value", "version", "create_revision", "mod_revision"))
_CONSUL_KEY_FIELDS = frozenset(("key", "value", "lockindex", "createindex", "modifyindex"))
"""The fields of a key in Consul's export and in its HTTP API that are imported, or that only count its changes."""
_CONSUL_DEFAULTS = {"flags": (0, "0"), "namespace": ("default",), "partition": ("default",)}
_Names = frozenset[str]
_Fields = dict[str, Any]
_Converter = Callable[[Position, _Fields], Record]
"""Converts the fields of one JSON object to a record, or raises ValueError."""


def read_json_lines(source: TextSource, ignored: _Names = frozenset()) -> Records:
    """Read objects with a key and a value. An object may span several lines, and objects may be in an array."""
    return _read_objects(source, _plain_record, ignored)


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
            yield _plain_record(position, fields)
        except (ValueError, RecursionError) as error:
            yield _invalid_record(position, error)
    if scanner.peek():
        raise InvalidInput(scanner.position, "more text follows the object; put each object in a file of its own")


def read_consul(source: TextSource, ignored: _Names = frozenset()) -> Records:
    """Read the output of `consul kv export`."""
    return _read_objects(source, _consul_record, ignored)


def read_listing(source: TextSource, ignored: _Names = frozenset()) -> Records:
    """Read the output of `kvstore list --values`."""
    scanner = JsonScanner(source)
    has_more = False
    while scanner.peek():
        start = scanner.position
        has_keys = False
        for name in map(field_name, scanner.members()):
            if name == "keys":
                has_keys = True
                yield from (_read_record(scanner, _listed_record, ignored) for _ in scanner.elements())
            elif (value := scanner.value()[0]) and name == "next":
                has_more = True
            elif name not in LISTING_FIELDS | ignored and value not in (None, ""):
                yield InvalidInput(scanner.position, would_be_lost("field", name))
        if not has_keys:
            raise InvalidInput(start, 'the field "keys" is missing, so this is not the output of `kvstore list`')
    if has_more and "next" not in ignored:
        cause = "the listing ends before the store's last key; list without --limit"
        yield InvalidInput(scanner.position, f"{cause}, or pass --ignore-field next if the file has all pages")


def read_etcd(source: TextSource, ignored: _Names = frozenset(), *, allow_empty: bool = False) -> Records:
    """Read the output of `etcdctl get -w json`. With `allow_empty`, accept a dump in which no key has a value."""
    scanner = JsonScanner(source)
    has_more = False
    while scanner.peek():
        start = scanner.position
        summary: _Fields = {}
        for name in map(field_name, scanner.members()):
            if name == "kvs":
                summary[name] = True
                records = (_read_record(scanner, _etcd_record, ignored) for _ in scanner.elements())
                yield from records if allow_empty else _require_a_value(records)
            elif (value := scanner.value()[0]) is not None and name in ("header", "count", "more"):
                summary[name] = value
            elif name not in ETCD_DUMP_FIELDS | ignored and value not in (None, ""):
                yield InvalidInput(scanner.position, would_be_lost("field", name))
        if "kvs" not in summary and "header" not in summary:
            raise InvalidInput(start, 'the field "kvs" is missing, so this is not the output of `etcdctl get -w json`')
        if "kvs" not in summary and summary.get("count"):
            raise InvalidInput(start, "the dump has a count but no keys; run etcdctl without --count-only")
        has_more = has_more or bool(summary.get("more"))
    if has_more and "more" not in ignored:
        cause = 'the dump has "more": true, so it may lack keys; run etcdctl without --limit'
        yield InvalidInput(scanner.position, f"{cause}, or pass --ignore-field more if the file has all pages")


def _require_a_value(records: Records) -> Records:
    """Hold back the records of an etcd dump until one has a value, and raise InvalidInput if none has.

    etcdctl omits an empty value, so a dump that was made with --keys-only looks like a dump of empty values. Importing
    it would erase the values of existing keys.
    """
    with SpooledTemporaryFile(HELD_BYTES_MAX, "w+") as held:
        first = None
        for record in records:
            if isinstance(record, Record) and record.value:
                records = chain([record], records)
                break
            first = first or (record.position if isinstance(record, Record) else None)
            entry = {"key": record.key} if isinstance(record, Record) else {"error": str(record)}
            held.write(json.dumps([record.position, entry]) + "\n")
        else:
            if first is not None:
                raise InvalidInput(
                    first,
                    "no valid key in the dump has a value; run etcdctl without --keys-only, or pass --allow-empty if "
                    "all values really are empty",
                )
        held.seek(0)
        for numbers, entry in map(json.loads, held):
            position = Position(*numbers)
            yield Record(position, entry["key"], b"") if "key" in entry else InvalidInput(position, entry["error"])
    yield from records


def _read_objects(source: TextSource, convert: _Converter, ignored: _Names) -> Records:
    scanner = JsonScanner(source)
    while start := scanner.peek():
        for _ in scanner.elements() if start == "[" else [scanner.position]:
            yield _read_record(scanner, convert, ignored)


def _read_record(scanner: JsonScanner, convert: _Converter, ignored: _Names) -> Record | InvalidInput:
    position = scanner.position
    pairs, text = scanner.small_value() or (_read_large_record(scanner), "")
    try:
        fields = _fields_of(pairs, text)
        for name in ignored:
            fields.pop(name, None)
        return convert(position, fields)
    except (ValueError, RecursionError) as error:
        return _invalid_record(position, error)


def _read_large_record(scanner: JsonScanner) -> object:
    """Read an object field by field, and return its pairs. Its "value" is a string, None or msgspec.Raw."""
    position = scanner.position
    if scanner.peek() != "{":
        return scanner.value()[0]
    pairs = []
    characters = backslashes = 0
    for name in scanner.members():
        value, text = scanner.value()
        if isinstance(value, list | tuple) or (field_name(name) == "value" and isinstance(value, int | float)):
            value = msgspec.Raw(text.encode())
        pairs.append((name, value))
        characters, backslashes = characters + len(name) + len(text), backslashes + text.count("\\")
        if room_in_record(characters, backslashes) < 0:
            raise InvalidInput(position, TOO_LONG)
        if len(pairs) > FIELDS_MAX:
            cause = f"the record has more than {FIELDS_MAX:,} fields; if they are keys, pass --format json-object"
            raise InvalidInput(position, cause)
    return tuple(pairs)


def _invalid_record(position: Position, error: Exception) -> InvalidInput:
    if isinstance(error, RecursionError):
        return InvalidInput(position, TOO_DEEP)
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
        if name == "value" and not isinstance(value, str | msgspec.Raw | None):  # The text has a number's every digit.
            fields[name] = msgspec.json.decode(text, type=dict[str, msgspec.Raw])[original_name]
    return fields


def _plain_record(position: Position, fields: _Fields) -> Record:
    if isinstance(value := fields.get("value"), msgspec.Raw):
        fields["value"] = msgspec.json.format(bytes(value), indent=-1).decode()
        fields["content_type"] = fields.get("content_type") or "application/json"
    record = record_from_fields(position, fields)
    _reject_unknown_fields(fields, KNOWN_FIELDS)
    return record


def _listed_record(position: Position, fields: _Fields) -> Record:
    record = _plain_record(position, fields)
    if fields.get("expires_in"):
        raise ValueError(
            "the key would expire too late, because a listing does not say when it was made; use `kvstore export`, or "
            'rename "expires_in" to "ttl" to count from the import'
        )
    return record


def _etcd_record(position: Position, fields: _Fields) -> Record:
    key = decode_base64("key", fields.get("key"))
    try:
        record = Record(position, key.decode(), _base64_value(fields))
    except UnicodeDecodeError:
        raise ValueError(f"the key {repr(key)[1:]:.80} is not UTF-8, which kvstore requires") from None
    if fields.pop("lease", None) not in (None, 0, "0"):
        raise ValueError(
            f"the key {record.key!r:.80} has a lease, but would never expire, because the dump has no TTLs; pass "
            "--skip-invalid to leave such keys out, or --ignore-field lease to store them permanently"
        )
    _reject_unknown_fields(fields, _ETCD_KEY_FIELDS)
    return record


def _consul_record(position: Position, fields: _Fields) -> Record:
    if not isinstance(key := fields.get("key"), str):
        raise ValueError('the field "key" is missing or is not a string')
    if "value" not in fields:
        raise ValueError('the field "value" is missing')
    record = Record(position, key, _base64_value(fields))
    defaults = {name for name, values in _CONSUL_DEFAULTS.items() if fields.get(name) in values}
    _reject_unknown_fields(fields, _CONSUL_KEY_FIELDS | defaults)
    return record


def _base64_value(fields: _Fields) -> bytes:
    return b"" if fields.get("value") is None else decode_base64("value", fields["value"])


def _reject_unknown_fields(fields: _Fields, known: _Names) -> None:
    for name in sorted(fields.keys() - known):
        if fields[name] not in (None, ""):
            raise ValueError(would_be_lost("field", name))
