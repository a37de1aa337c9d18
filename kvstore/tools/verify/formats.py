"""Parsers for history files: kvstore's JSON lines, Jepsen's etcd log, and the key-value logs of Porcupine's tests.

The Jepsen and Porcupine formats have no timestamps. Their line order is real-time order, and each event's line number
is used as its time.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from kvstore.api.settings.text_files import read_text
from kvstore.tools.verify.event_validation import validate_event
from kvstore.tools.verify.history import History, HistoryBuilder, HistoryError

ETCD_KEY: Final = "register"
"""The key used for all operations in a Jepsen etcd log, which covers a single register and does not name it."""
QUOTED_CHARS_MAX: Final = 80
"""An error message quotes at most this many characters of an invalid line."""

_JSON_SEPARATOR: Final = re.compile(r"[\s,\[\]]*")
"""Matches the text between two JSON events: whitespace, or the brackets and commas of an enclosing array."""
_ETCD_LINE: Final = re.compile(r"INFO\s+jepsen\.util\s+-\s+(\S+)\s+:(\w+)\s+:([\w-]+)\s+(.*)")
_ETCD_PAIR: Final = re.compile(r"\[\s*(-?\d+|nil)[\s,]+(-?\d+|nil)\s*\]")
_KV_FIELD: Final = re.compile(r'[\s,]*:(\w+)\s+(?::([\w-]+)|"((?:[^"\\]|\\.)*)"|(-?\d+)|(nil))(?=[\s,}])')

RawEvent = dict[str, Any]


def read_history(path: Path, format_name: str) -> History:
    """Read a history file in the given format. Raise HistoryError, with the line number, if the file is invalid.

    Two things are skipped and mentioned in the history's notes. One is a truncated last event, whose operation then has
    an unknown outcome. The other is the events of Jepsen's fault injector (the nemesis).
    """
    text = _read_file(path)
    split, parse, example = FORMATS[format_name]
    collector = HistoryBuilder()
    notes = []
    nemesis_events = 0
    for line, piece in split(text):
        event = parse(piece, line)
        if event is None and isinstance(piece, str) and text.endswith(piece) and not piece.endswith("}"):
            notes.append(f"the last event, on line {line}, is truncated and was ignored")
            continue
        if event is not None and event.get("process") in ("nemesis", ":nemesis"):
            nemesis_events += 1
            continue
        try:
            if event is None:
                raise HistoryError(f"invalid event {str(piece)[:QUOTED_CHARS_MAX]!r}: expected a line like {example}")
            collector.add(validate_event(event, collector))
        except HistoryError as error:
            raise HistoryError(f"{path}, line {line}: {error}") from None
    if not notes and text[-1:].isalnum():
        notes.append("the last line has no newline: if the file was truncated, its last value may be incomplete")
    if nemesis_events:
        notes.append(f"{nemesis_events:,} events of Jepsen's nemesis (its fault injector) were ignored")
    return collector.history(str(path), notes)


def guess_format(path: Path) -> str:
    """Return the name of a history file's format, guessed from its first line."""
    first = _read_file(path).lstrip().partition("\n")[0]
    if "jepsen.util" in first:
        return "etcd"
    return "kv" if re.match(r"\{\s*:", first) else "jsonl"


def _read_file(path: Path) -> str:
    try:
        return read_text(path)
    except ValueError as error:
        raise HistoryError(f"cannot read {path}: {error}") from None


def _lines(text: str) -> Iterator[tuple[int, str]]:
    return ((number, line.strip()) for number, line in enumerate(text.split("\n"), 1) if line.strip())


def _json_values(text: str) -> Iterator[tuple[int, Any]]:
    """Yield each JSON value in `text` with the number of the line on which it starts.

    Values may be one per line, span several lines, or be elements of an array. For invalid JSON, the rest of the line
    is yielded as a string.
    """
    decode = json.JSONDecoder(parse_float=_parse_float, parse_constant=_reject_constant).raw_decode
    line = 1
    end = 0
    while (start := _JSON_SEPARATOR.match(text, end).end()) < len(text):  # type: ignore[union-attr]  # Always matches.
        line += text.count("\n", end, start)
        try:
            value, end = decode(text, start)
        except (ValueError, RecursionError):
            value, _, _ = text[start:].partition("\n")
            end = start + len(value)
        yield line, value
        line += text.count("\n", start, end)


def _parse_float(text: str) -> int | float:
    """Parse a JSON float, and return an int if it is whole. Some programs write process 1 as 1.0."""
    number = float(text)
    return int(number) if number.is_integer() else number


def _reject_constant(constant: str) -> None:
    raise ValueError(f"{constant} is not valid JSON")


def _json_event(value: Any, line: int) -> RawEvent | None:
    return value if isinstance(value, dict) else None


def _etcd_event(text: str, line: int) -> RawEvent | None:
    """Parse one line of a Jepsen etcd log, or return None if the line is not an event.

    A failed compare-and-set gets the outcome "conflict", because it saw a value other than the expected one. A read
    that timed out reveals nothing about the key. Jepsen's `:info` means that the outcome is unknown.
    """
    if (match := _ETCD_LINE.fullmatch(text)) is None:
        return None
    process, kind, function, value = match[1], match[2].lower(), match[3].lower(), match[4]
    event = {"process": _parse_etcd_value(process), "type": kind, "op": function, "key": ETCD_KEY, "at": float(line)}
    pair = _ETCD_PAIR.fullmatch(value)
    if function == "cas":
        if kind == "invoke":
            return pair and {**event, "expected": _parse_etcd_value(pair[1]), "value": _parse_etcd_value(pair[2])}
        return {**event, "type": "conflict"} if kind == "fail" and pair else event
    return {**event, "value": _parse_etcd_value(value)} if _has_value(kind, function) else event


def _kv_event(text: str, line: int) -> RawEvent | None:
    """Parse one line of a Porcupine key-value log, or return None if the line is not an event.

    In this format every key starts as the empty string, so a nil value is read as the empty string.
    """
    event: RawEvent = {"at": float(line)}
    end = 1
    while match := _KV_FIELD.match(text, end):
        name, word, string, number, nil = match.groups()
        event["op" if name == "f" else name] = word or (int(number) if number else None if nil else _unescaped(string))
        end = match.end()
    if not text.startswith("{") or text[end:].strip(" ,") != "}":
        return None
    if "key" in event:
        event["key"] = str(event["key"])
    kind = str(event.get("type")).lower()
    function = str(event.get("op")).lower()
    if not _has_value(kind, function):
        event.pop("value", None)
    elif event.get("value", "") is None:
        event["value"] = ""
    return event


def _has_value(kind: str, function: str) -> bool:
    """Return True if the value on a line of a Jepsen or Porcupine log is one that a client wrote or read.

    The other lines only repeat the operation's argument or have nil.
    """
    return (kind, function in ("read", "get")) in (("invoke", False), ("ok", True))


def _parse_etcd_value(text: str) -> int | str | None:
    try:
        return None if text == "nil" else int(text)
    except ValueError:
        return text


def _unescaped(text: str) -> str:
    return re.sub(r"\\(.)", lambda match: {"n": "\n", "t": "\t", "r": "\r"}.get(match[1], match[1]), text)


_Format = tuple[Callable[[str], Iterator[tuple[int, Any]]], Callable[[Any, int], RawEvent | None], str]
FORMATS: Final[Mapping[str, _Format]] = {
    "jsonl": (_json_values, _json_event, '{"process": 1, "type": "invoke", "op": "put", "key": "k", "value": "v"}'),
    "etcd": (_lines, _etcd_event, "INFO  jepsen.util - 1 :invoke :write 2 (or :cas [1 2])"),
    "kv": (_lines, _kv_event, '{:process 1, :type :invoke, :f :put, :key "k", :value "v"}'),
}
"""For each history format: the function that splits a file, the function that parses one event, and an example event.
"""
INITIAL_VALUES: Final[Mapping[str, Any]] = {"jsonl": None, "etcd": None, "kv": ""}
"""For each history format, the value that every key holds at the start. None means that the key is absent."""
