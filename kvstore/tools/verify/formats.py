"""Parsers for history files: kvstore's JSON lines, Jepsen's etcd log, and the key-value logs of Porcupine's tests.

The Jepsen and Porcupine formats have no timestamps. Their line order is real-time order, and each event's line number
is used as its time.
"""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from itertools import chain, pairwise
from pathlib import Path
from typing import Any, Final

from kvstore.api.parsers.text_files import NESTING_MAX, TOO_DEEP, is_nested_too_deeply, read_chunks, split_lines
from kvstore.tools.verify.event_validation import validate_event
from kvstore.tools.verify.history import History, HistoryBuilder, HistoryError

ETCD_KEY: Final = "register"
"""The key used for all operations in a Jepsen etcd log, which covers a single register and does not name it."""
EVENT_CHARACTERS_MAX: Final = 8 << 20
"""The longest event. The file is read piece by piece, so a wrong file is refused at its first event."""
QUOTED_CHARS_MAX: Final = 80
"""An error message quotes at most this many characters of an invalid line."""

_JSON_SEPARATOR: Final = re.compile(r"[\s,\[\]]*")
"""Matches the text between two JSON events: whitespace, or the brackets and commas of an enclosing array."""
_ETCD_LINE: Final = re.compile(r"INFO\s+jepsen\.util\s+-\s+(\S+)\s+:(\w+)\s+:([\w-]+)\s+(.*)")
_ETCD_PAIR: Final = re.compile(r"\[\s*(-?\d+|nil)[\s,]+(-?\d+|nil)\s*\]")
_KV_FIELD: Final = re.compile(r'[\s,]*:(\w+)\s+(?::([\w-]+)|"((?:[^"\\]|\\.)*)"|(-?\d+)|(nil))(?=[\s,}])')

RawEvent = dict[str, Any]
_Pieces = Iterator[tuple[int, Any, bool]]
"""For each event: the line on which it starts, its text or JSON value, and whether nothing follows it in the file."""


def read_history(path: Path, format_name: str) -> History:
    """Read a history file in the given format. Raise HistoryError, with the line number, if the file is invalid.

    Two things are skipped and mentioned in the history's notes. One is a truncated last event, whose operation then has
    an unknown outcome. The other is the events of Jepsen's fault injector (the nemesis).
    """
    try:
        return _parse_history(path, format_name)
    except ValueError as error:
        raise HistoryError(f"cannot read {path}: {error}") from None


def _parse_history(path: Path, format_name: str) -> History:
    split, parse, example = FORMATS[format_name]
    collector = HistoryBuilder()
    notes = []
    nemesis_events = 0
    may_be_cut = False
    for line, piece, ends_file in split(read_chunks(path, allow_gzip=True)):
        event = parse(piece, line)
        may_be_cut = ends_file and isinstance(piece, str) and not piece.endswith("}")
        if event is None and may_be_cut:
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
    if not notes and may_be_cut and piece[-1:].isalnum():
        notes.append("the last line has no newline: if the file was truncated, its last value may be incomplete")
    if nemesis_events:
        notes.append(f"{nemesis_events:,} events of Jepsen's nemesis (its fault injector) were ignored")
    return collector.history(str(path), notes)


def guess_format(path: Path) -> str:
    """Return the name of a history file's format, guessed from its first line."""
    try:
        start = next(filter(None, map(str.lstrip, read_chunks(path, allow_gzip=True))), "")
    except ValueError as error:
        raise HistoryError(f"cannot read {path}: {error}") from None
    first = start.partition("\n")[0]
    if "jepsen.util" in first:
        return "etcd"
    return "kv" if re.match(r"\{\s*:", first) else "jsonl"


def _lines(chunks: Iterator[str]) -> _Pieces:
    lines = pairwise(chain(split_lines(chunks, EVENT_CHARACTERS_MAX), [None]))
    for number, (line, following) in enumerate(lines, 1):
        if line and (text := line.strip()):
            yield number, text, following is None and line.endswith(text)


def _json_values(chunks: Iterator[str]) -> _Pieces:
    """Yield each JSON value. Values may be one per line, span several lines, or be elements of an array.

    For invalid JSON, the rest of the line is yielded as a string.
    """
    decode = json.JSONDecoder(parse_float=_parse_float, parse_constant=_reject_constant).raw_decode
    text, line, end, has_more = "", 1, 0, True
    while True:
        start = _JSON_SEPARATOR.match(text, end).end()  # type: ignore[union-attr]  # Always matches.
        line += text.count("\n", end, start)
        if has_more and len(text) - start <= EVENT_CHARACTERS_MAX:
            (text, has_more), end = _read_ahead(text[start:], chunks), 0
            continue
        if start == len(text):
            return
        try:
            value, end = decode(text, start)
        except RecursionError:
            raise ValueError(f"in line {line}, {TOO_DEEP}") from None
        except ValueError:
            end = newline if (newline := text.find("\n", start)) >= 0 else len(text)
            value = text[start:end]
        if end - start > EVENT_CHARACTERS_MAX:
            raise ValueError(f"line {line} is longer than the limit of {EVENT_CHARACTERS_MAX:,} characters")
        if end - start > 2 * NESTING_MAX and isinstance(value, dict) and is_nested_too_deeply(value):
            raise ValueError(f"in line {line}, {TOO_DEEP}")
        yield line, value, end == len(text)
        line += text.count("\n", start, end)


def _read_ahead(text: str, chunks: Iterator[str]) -> tuple[str, bool]:
    """Extend `text` until the longest event fits into it with room to spare. Also return whether more may follow."""
    pieces, length = [text], len(text)
    for chunk in chunks:
        pieces.append(chunk)
        length += len(chunk)
        if length > EVENT_CHARACTERS_MAX * 9 // 8:
            return "".join(pieces), True
    return "".join(pieces), False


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


_Format = tuple[Callable[[Iterator[str]], _Pieces], Callable[[Any, int], RawEvent | None], str]
FORMATS: Final[Mapping[str, _Format]] = {
    "jsonl": (_json_values, _json_event, '{"process": 1, "type": "invoke", "op": "put", "key": "k", "value": "v"}'),
    "etcd": (_lines, _etcd_event, "INFO  jepsen.util - 1 :invoke :write 2 (or :cas [1 2])"),
    "kv": (_lines, _kv_event, '{:process 1, :type :invoke, :f :put, :key "k", :value "v"}'),
}
"""For each history format: the function that splits a file, the function that parses one event, and an example event.
"""
INITIAL_VALUES: Final[Mapping[str, Any]] = {"jsonl": None, "etcd": None, "kv": ""}
"""For each history format, the value that every key holds at the start. None means that the key is absent."""
