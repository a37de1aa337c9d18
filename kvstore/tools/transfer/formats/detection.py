"""Determines the format of a file from its first characters and its name, and starts the reader for that format."""

import io
import re
from collections.abc import Iterable
from dataclasses import replace

from kvstore.tools.transfer.formats import json_files
from kvstore.tools.transfer.formats.csv_files import read_csv
from kvstore.tools.transfer.formats.csv_layout import DEFAULT_OPTIONS, CsvOptions, find_header
from kvstore.tools.transfer.formats.env_files import ASSIGNMENT, SECTION, SECTION_ERROR, read_env
from kvstore.tools.transfer.formats.json_detection import detect_json_format
from kvstore.tools.transfer.formats.properties_files import read_properties
from kvstore.tools.transfer.formats.records import InvalidInput, Position, Records, field_name
from kvstore.tools.transfer.formats.text_source import TextSource

FORMATS = ("jsonl", "json-object", "csv", "env", "properties", "etcd", "consul", "list")
"""The values of `--format`."""
_READERS_WITHOUT_FIELDS = {"json-object": json_files.read_json_object, "env": read_env, "properties": read_properties}

_FORMAT_BY_NAME = {
    "csv": r"\.(csv|tsv)$",
    "jsonl": r"\.(json|jsonl|ndjson)$",
    "env": r"\.env$|^\.env[.-]",
    "properties": r"\.properties$",
}
_JSON_START = re.compile(r'\s*(\{\s*["}]|\[\s*[{\]])')


def read_records(
    source: TextSource,
    file_format: str,
    *,
    allow_empty: bool,
    csv_options: CsvOptions = DEFAULT_OPTIONS,
    ignored_fields: Iterable[str] = (),
) -> Records:
    """Return the records of a file. `allow_empty` accepts an etcd dump in which no key has a value."""
    ignored = frozenset(map(field_name, ignored_fields))
    match file_format:
        case "csv":
            return read_csv(source, replace(csv_options, ignored=ignored))
        case "etcd":
            return json_files.read_etcd(source, ignored, allow_empty=allow_empty)
        case "jsonl":
            return json_files.read_json_lines(source, ignored)
        case "consul":
            return json_files.read_consul(source, ignored)
        case "list":
            return json_files.read_listing(source, ignored)
        case _ if ignored:
            raise InvalidInput(Position(1), f"the format {file_format} has no fields; omit --ignore-field")
        case _:
            return _READERS_WITHOUT_FIELDS[file_format](source)


def detect_format(source: TextSource, name: str) -> str:
    """Return the name of a file's format. Raise InvalidInput if it is unknown or ambiguous."""
    name = name.lower().removesuffix(".gz")
    if _JSON_START.match(source.head):
        return detect_json_format(source, name)
    if source.head.startswith(("PK\x03\x04", "SQLite format")) or "\0" in source.head[:16]:
        raise InvalidInput(
            Position(1),
            "this is not a text file; save a spreadsheet as CSV, use `kvstore restore` for a backup, and use "
            "`kvstore copy` for an embedded store",
        )
    for file_format, pattern in _FORMAT_BY_NAME.items():
        if re.search(pattern, name):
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
    if SECTION.match(first):
        raise InvalidInput(Position(number), SECTION_ERROR)
    raise InvalidInput(
        Position(number),
        'the format is unknown, because the file does not start with JSON, a CSV header with the columns "key" and '
        '"value", or NAME=value; name the format with --format, describe a table with --key-column, --value-column '
        "or --no-header, convert YAML to JSON, or use `kvstore put KEY --file FILE` for one value",
    )
