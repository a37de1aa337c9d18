"""Determines the format of a file from its first characters and its name, and starts the reader for that format."""

from __future__ import annotations

import io
import re
from collections.abc import Callable
from contextlib import suppress

from kvstore.cli.commands.import_.formats.csv_files import find_header, read_csv
from kvstore.cli.commands.import_.formats.env_files import ASSIGNMENT, read_env
from kvstore.cli.commands.import_.formats.json_files import (
    is_base64,
    read_consul,
    read_etcd,
    read_json_lines,
    read_listing,
)
from kvstore.cli.commands.import_.formats.json_scanner import JsonScanner
from kvstore.cli.commands.import_.formats.records import InvalidInput, Position, Records
from kvstore.cli.commands.import_.formats.text_source import TextSource

READERS: dict[str, Callable[[TextSource], Records]] = {
    "jsonl": read_json_lines,
    "csv": read_csv,
    "env": read_env,
    "etcd": read_etcd,
    "consul": read_consul,
    "list": read_listing,
}
"""The reader for each value of `--format`."""

_FORMAT_BY_NAME = {"csv": r"\.(csv|tsv)$", "jsonl": r"\.(json|jsonl|ndjson)$", "env": r"\.env$|^\.env[.-]"}
_FORMAT_BY_FIELD = {"kvs": "etcd", "header": "etcd", "keys": "list"}
_JSON_START = re.compile(r'\s*(\{\s*["}]|\[\s*[{\]])')


def read_records(source: TextSource, file_format: str, *, allow_empty: bool) -> Records:
    """Return the records of a file. `allow_empty` accepts an etcd dump in which no key has a value."""
    return read_etcd(source, allow_empty=allow_empty) if file_format == "etcd" else READERS[file_format](source)


def detect_format(source: TextSource, name: str) -> str:
    """Return the name of a file's format. Raise InvalidInput if it is unknown or ambiguous."""
    if _JSON_START.match(source.head):
        return _json_format(source)
    if source.head.startswith(("PK\x03\x04", "SQLite format")) or "\0" in source.head[:16]:
        raise InvalidInput(
            Position(1),
            "this is not a text file; save a spreadsheet as CSV, use `kvstore restore` for a backup, and use "
            "`kvstore copy` for an embedded store",
        )
    for file_format, pattern in _FORMAT_BY_NAME.items():
        if re.search(pattern, name.lower().removesuffix(".gz")):
            return file_format
    return _text_format(source) if source.head.strip() else "jsonl"


def _text_format(source: TextSource) -> str:
    """Tell CSV and `.env` apart by their first lines."""
    lines = io.StringIO(source.head, newline="").readlines()
    number, first = next(((n, line) for n, line in enumerate(lines, 1) if line.strip()[:1] not in ("", "#")), (1, ""))
    header = find_header(lines)
    if not first or (ASSIGNMENT.match(first) and not re.fullmatch(r"(?i)sep=.\s*", first)):
        if header is None or re.search("[=#]", lines[header.line - 1]):
            return "env"
        cause = f"this may be a variable or a title above the header in line {header.line}; pass --format env or csv"
        raise InvalidInput(Position(number), cause)
    if header is not None:
        return "csv"
    source.check_decoded(Position(number), first)
    if first.split()[:3] == ["key", "version", "size"]:
        raise InvalidInput(
            Position(number), "a table does not show values exactly; run `kvstore list --values -o json`"
        )
    raise InvalidInput(
        Position(number),
        'the format is unknown, because the file does not start with JSON, a CSV header with the columns "key" and '
        '"value", or NAME=value; name the format with --format, or use `kvstore put KEY --file FILE` for one value',
    )


def _json_format(source: TextSource) -> str:
    """Tell the JSON formats apart by the fields of the objects in the first chunk."""
    is_array = source.head.lstrip().startswith("[")
    objects = _first_objects(source, is_array=is_array)
    if not objects:
        return "jsonl"
    position, fields = objects[0]
    if not is_array and "key" not in fields:
        return next((_FORMAT_BY_FIELD[name] for name in fields if name in _FORMAT_BY_FIELD), "jsonl")
    if is_array and re.fullmatch(r"\d*", str(fields.get("flags"))):
        return "consul"
    may_be_foreign = {"flags", "mod_revision"} & fields.keys() or (is_array and fields.keys() <= {"key", "value"})
    values = [other["value"] for _, other in objects if other.get("value") is not None]
    if may_be_foreign and values and all(map(is_base64, values)):
        raise InvalidInput(
            position,
            "the values may be text or base64; pass --format jsonl if they are text, pass --format consul if they are "
            "base64, or import the unchanged output of etcdctl",
        )
    return "jsonl"


def _first_objects(source: TextSource, *, is_array: bool) -> list[tuple[Position, dict[str, object]]]:
    """Return the position and the fields of each object that starts in the first chunk. The last may be incomplete."""
    scanner = JsonScanner(source, iter([source.head]))
    objects: list[tuple[Position, dict[str, object]]] = []
    with suppress(InvalidInput):  # The reader reports a syntax error with its position.
        for _ in scanner.elements() if is_array else iter(scanner.peek, ""):
            fields: dict[str, object] = {}
            objects.append((scanner.position, fields))
            for name in scanner.members():
                fields[name] = ""  # This stands for a value that is cut off, and counts as possible base64.
                fields[name] = scanner.value()[0]
    return objects
