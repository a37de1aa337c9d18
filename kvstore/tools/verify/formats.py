"""Histories in files: ours, Jepsen's log of etcd, and the key-value logs of Porcupine's tests.

The last two tell no times: the order of the lines is the order of real time, and a line's number stands for its time.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from kvstore.api.text_files import read_text
from kvstore.tools.verify.event_validation import validate_event
from kvstore.tools.verify.history import History, HistoryBuilder, HistoryError

ETCD_KEY: Final = "register"
"""Such a log is of one key and does not say which."""
QUOTED_CHARS_MAX: Final = 80
"""Characters of a line that a message repeats."""

_JSON_SEPARATOR: Final = re.compile(r"[\s,\[\]]*")
"""What stands between events in JSON: a new line, or what makes an array of them."""
_ETCD_LINE: Final = re.compile(r"INFO\s+jepsen\.util\s+-\s+(\S+)\s+:(\w+)\s+:([\w-]+)\s+(.*)")
_ETCD_PAIR: Final = re.compile(r"\[\s*(-?\d+|nil)[\s,]+(-?\d+|nil)\s*\]")
_KV_FIELD: Final = re.compile(r'[\s,]*:(\w+)\s+(?::([\w-]+)|"((?:[^"\\]|\\.)*)"|(-?\d+)|(nil))(?=[\s,}])')

RawEvent = dict[str, Any]


def read_history(path: Path, format_name: str) -> History:
    """The history in a file of that format. Raises HistoryError, with the number of the line.

    Left out, which the history's notes say, is a last event that was cut short, for the call that it tells of stays
    open, and what Jepsen's nemesis did.
    """
    text = _read_file(path)
    split, parse, example = FORMATS[format_name]
    collector = HistoryBuilder()
    notes = []
    nemesis_events = 0
    for line, piece in split(text):
        event = parse(piece, line)
        if event is None and isinstance(piece, str) and text.endswith(piece) and not piece.endswith("}"):
            notes.append(f"the last event, in line {line}, is cut short and was left out")
            continue
        if event is not None and event.get("process") in ("nemesis", ":nemesis"):
            nemesis_events += 1
            continue
        try:
            if event is None:
                raise HistoryError(f"{str(piece)[:QUOTED_CHARS_MAX]!r} is no event, which looks like {example}")
            collector.add(validate_event(event, collector))
        except HistoryError as error:
            raise HistoryError(f"{path}, line {line}: {error}") from None
    if not notes and text[-1:].isalnum():
        notes.append("the last line has no end: if the file was cut short, so may its value be")
    if nemesis_events:
        notes.append(f"{nemesis_events:,} events of the nemesis, which is no client, were left out")
    return collector.history(str(path), notes)


def guess_format(path: Path) -> str:
    """The format that the first line looks like."""
    first = _read_file(path).lstrip().partition("\n")[0]
    if "jepsen.util" in first:
        return "etcd"
    return "kv" if re.match(r"\{\s*:", first) else "jsonl"


def _read_file(path: Path) -> str:
    try:
        return read_text(path)
    except ValueError as error:
        raise HistoryError(f"{path} can't be read: {error}") from None


def _lines(text: str) -> Iterator[tuple[int, str]]:
    return ((number, line.strip()) for number, line in enumerate(text.split("\n"), 1) if line.strip())


def _json_values(text: str) -> Iterator[tuple[int, Any]]:
    """Each value with the number of its first line: one a line, or over several, or in an array.

    In place of what is no JSON comes its line, as text.
    """
    decode = json.JSONDecoder(parse_float=_parse_float, parse_constant=_reject_constant).raw_decode
    line = 1
    end = 0
    while (start := _JSON_SEPARATOR.match(text, end).end()) < len(text):  # type: ignore[union-attr]  # it matches nothing, too
        line += text.count("\n", end, start)
        try:
            value, end = decode(text, start)
        except (ValueError, RecursionError):
            value, _, _ = text[start:].partition("\n")
            end = start + len(value)
        yield line, value
        line += text.count("\n", start, end)


def _parse_float(text: str) -> int | float:
    """Some programs write every number with a point: process 1.0."""
    number = float(text)
    return int(number) if number.is_integer() else number


def _reject_constant(constant: str) -> None:
    raise ValueError(f"{constant} is no JSON")


def _json_event(value: Any, line: int) -> RawEvent | None:
    return value if isinstance(value, dict) else None


def _etcd_event(text: str, line: int) -> RawEvent | None:
    """A failed cas saw another value than it expected; a read that timed out says nothing; `:info` is open for ever."""
    match = _ETCD_LINE.fullmatch(text)
    if match is None:
        return None
    process = match[1]
    kind = match[2].lower()
    function = match[3].lower()
    value = match[4]
    event = {"process": _parse_etcd_value(process), "type": kind, "op": function, "key": ETCD_KEY, "at": float(line)}
    pair = _ETCD_PAIR.fullmatch(value)
    if function == "cas":
        if kind == "invoke":
            return pair and {**event, "expected": _parse_etcd_value(pair[1]), "value": _parse_etcd_value(pair[2])}
        return {**event, "type": "conflict"} if kind == "fail" and pair else event
    return {**event, "value": _parse_etcd_value(value)} if _has_value(kind, function) else event


def _kv_event(text: str, line: int) -> RawEvent | None:
    """A key begins as an empty text, so that is what nil stands for."""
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
    """Whether the value there is one that was written or read; all other lines repeat it, or have nil."""
    return (kind, function in ("read", "get")) in (("invoke", False), ("ok", True))


def _parse_etcd_value(text: str) -> int | str | None:
    try:
        return None if text == "nil" else int(text)
    except ValueError:
        return text


def _unescaped(text: str) -> str:
    return re.sub(r"\\(.)", lambda match: {"n": "\n", "t": "\t", "r": "\r"}.get(match[1], match[1]), text)


FORMATS: Final[
    Mapping[str, tuple[Callable[[str], Iterator[tuple[int, Any]]], Callable[[Any, int], RawEvent | None], str]]
] = {
    "jsonl": (_json_values, _json_event, '{"process": 1, "type": "invoke", "op": "put", "key": "k", "value": "v"}'),
    "etcd": (_lines, _etcd_event, "INFO  jepsen.util - 1 :invoke :write 2 (or :cas [1 2])"),
    "kv": (_lines, _kv_event, '{:process 1, :type :invoke, :f :put, :key "k", :value "v"}'),
}
"""How a text is divided, what event each piece is, and how one looks."""
INITIAL_VALUES: Final[Mapping[str, Any]] = {"jsonl": None, "etcd": None, "kv": ""}
"""What a key holds at the beginning, by format."""
