"""Tells the JSON formats apart by the fields of the objects in the first chunk of a file."""

from contextlib import suppress

from kvstore.tools.transfer.formats.json_files import ETCD_DUMP_FIELDS, LISTING_FIELDS
from kvstore.tools.transfer.formats.json_scanner import JsonScanner
from kvstore.tools.transfer.formats.records import VALUE_FIELDS, InvalidInput, Position, decode_base64, field_name
from kvstore.tools.transfer.formats.text_source import TextSource

_Fields = dict[str, object]
_CUT_OFF = object()
"""Stands for a value that does not end in the first chunk, and so could be anything."""
_ETCD_HEADER_FIELDS = {"cluster_id", "member_id", "revision", "raft_term"}


def detect_json_format(source: TextSource, name: str) -> str:
    """Return the name of a JSON file's format. Raise InvalidInput if it is ambiguous."""
    is_array = source.head.lstrip().startswith("[")
    objects = _first_objects(source, is_array=is_array)
    if not objects:
        return "jsonl"
    position, fields = objects[0]
    if not is_array and "key" not in fields:
        has_records = len(objects) > 1 or name.endswith((".jsonl", ".ndjson")) or fields.keys() & VALUE_FIELDS
        return _dump_format(position, fields) or ("jsonl" if has_records else "json-object")
    if is_array and (fields.get("flags") is _CUT_OFF or str(fields.get("flags")).isdigit()):
        return "consul"
    may_be_foreign = {"flags", "mod_revision"} & fields.keys() or (is_array and fields.keys() <= {"key", "value"})
    values = [other["value"] for _, other in objects if other.get("value") is not None]
    if may_be_foreign and values and all(map(_may_be_base64, values)):
        raise InvalidInput(
            position,
            "the values may be text or base64; pass --format jsonl if they are text, pass --format consul if they are "
            "base64, or import the unchanged output of etcdctl",
        )
    return "jsonl"


def _dump_format(position: Position, fields: _Fields) -> str | None:
    """Return "etcd" or "list" if an object has the structure of that command's output, and None otherwise."""
    if _may_be_records(fields.get("kvs")) or _may_be_etcd_header(fields.get("header")):
        file_format, known = "etcd", ETCD_DUMP_FIELDS
    elif _may_be_records(fields.get("keys")):
        file_format, known = "list", LISTING_FIELDS
    elif fields.keys() <= ETCD_DUMP_FIELDS and (fields.get("kvs") == [] or fields.get("header") == ()):
        return "etcd"
    else:
        return "list" if fields.keys() <= LISTING_FIELDS and fields.get("keys") == [] else None
    if unknown := [name for name in fields if name not in known]:
        raise InvalidInput(
            position,
            f"this looks like a dump of keys, but a dump has no field {unknown[0]!r:.40}; pass --format json-object "
            f"to store each field as a key, or --format {file_format} and --ignore-field to leave that field out",
        )
    return file_format


def _may_be_records(value: object) -> bool:
    if isinstance(value, list):
        return any("key" in _field_names(element) for element in value)
    return value is _CUT_OFF


def _may_be_etcd_header(value: object) -> bool:
    return value is _CUT_OFF or bool(_field_names(value) & _ETCD_HEADER_FIELDS)


def _may_be_base64(value: object) -> bool:
    try:
        decode_base64("value", value)
    except ValueError:
        return value is _CUT_OFF
    return True


def _field_names(value: object) -> set[str]:
    return {field_name(name) for name, _ in value} if isinstance(value, tuple) else set()


def _first_objects(source: TextSource, *, is_array: bool) -> list[tuple[Position, _Fields]]:
    """Return the position and the fields of each object that starts in the first chunk. The last may be incomplete."""
    scanner = JsonScanner(source, iter([source.head]))
    objects: list[tuple[Position, _Fields]] = []
    with suppress(InvalidInput):  # The reader reports a syntax error with its position.
        for _ in scanner.elements() if is_array else iter(scanner.peek, ""):
            fields: _Fields = {}
            objects.append((scanner.position, fields))
            for name in map(field_name, scanner.members()):
                fields[name] = _CUT_OFF
                fields[name] = scanner.value()[0]
    return objects
