"""Histories in files: ours, Jepsen's log of etcd, and the key-value logs of Porcupine's tests.

The last two tell no times: the order of the lines is the order of real time, and a line's number stands for its time.
"""

from __future__ import annotations

import difflib
import json
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvstore.api.text_files import read_text
from kvstore.api.text_values import seconds
from kvstore.cluster.model.consistency import Level
from kvstore.tools.verify.checkers.sessions import MONOTONIC_READS, READ_YOUR_WRITES
from kvstore.tools.verify.history import INVOKE, History, HistoryBuilder, HistoryError, OperationKind, Outcome

_KINDS: Final = {kind.replace("-", ""): kind for kind in OperationKind} | {
    "write": OperationKind.PUT,
    "set": OperationKind.PUT,
    "get": OperationKind.READ,
    "del": OperationKind.DELETE,
    "remove": OperationKind.DELETE,
    "compareandset": OperationKind.CAS,
    "compareandswap": OperationKind.CAS,
    "inc": OperationKind.INCREMENT,
    "incr": OperationKind.INCREMENT,
    "lock": OperationKind.ACQUIRE,
    "unlock": OperationKind.RELEASE,
}
"""By its letters alone: weak-read is also weak_read and WeakRead."""
_TYPES: Final = {INVOKE: INVOKE} | {outcome.value: outcome for outcome in Outcome} | {"info": Outcome.UNKNOWN}
"""Jepsen says info."""
_NAMES: Final[Mapping[str, Mapping[str, str]]] = {"operation": _KINDS, "type of event": _TYPES}


class _Rule(NamedTuple):
    is_valid: Callable[[Any], bool]
    expected: str


def _is_duration(value: Any) -> bool:
    with suppress(ValueError):
        return isinstance(value, int | float | str) and seconds(0, 1e12)(str(value)) >= 0
    return value is None


_ANY: Final = _Rule(lambda value: True, "a value")
_NUMBER: Final = _Rule(lambda value: isinstance(value, int | float) and not isinstance(value, bool), "a number")
_INTEGER: Final = _Rule(lambda value: type(value) is int, "a whole number, without quotes")
_STRING: Final = _Rule(lambda value: isinstance(value, str), "a text, in quotes")
_LIST: Final = _Rule(lambda value: isinstance(value, list), "a list")
_VERSION: Final = _Rule(lambda value: value is None or type(value) in (str, int), "a text, a whole number or null")
_DURATION: Final = _Rule(_is_duration, "a number of seconds, or a duration such as 10s")
_CLAIMS: Final = _Rule(
    lambda value: isinstance(value, list) and all(claim in (MONOTONIC_READS, READ_YOUR_WRITES) for claim in value),
    f"a list of {MONOTONIC_READS} and {READ_YOUR_WRITES}",
)
_BALANCES: Final = _Rule(
    lambda value: isinstance(value, dict) and all(map(_INTEGER.is_valid, value.values())), "whole numbers by account"
)
_LEVEL: Final = _Rule(lambda value: value in list(Level), f"one of {', '.join(Level)}")
_PROCESS: Final = _Rule(lambda value: type(value) in (str, int), "a text or a whole number")

_COMMON_FIELD_RULES: Final = {
    "op": _STRING,
    "key": _STRING,
    "at": _NUMBER,
    "version": _VERSION,
    "expected_version": _VERSION,
    "ttl": _DURATION,
    "permits": _INTEGER,
    "claims": _CLAIMS,
}
"""Wherever they stand."""
_RequiredFields = Mapping[tuple[str, ...], _Rule]
"""One of each of these fields must be there, and fit."""
_PROCESS_AND_TYPE: Final[_RequiredFields] = {("process",): _PROCESS, ("type",): _STRING}
_OP_AND_KEY: Final[_RequiredFields] = {("op",): _ANY, ("key",): _ANY}
_VALUE: Final[_RequiredFields] = {("value",): _ANY}
_FENCE: Final[_RequiredFields] = {("fence",): _INTEGER}
_INVOCATION_FIELDS: Final[Mapping[str, _RequiredFields]] = {
    **dict.fromkeys(
        (OperationKind.PUT, OperationKind.WEAK_PUT, OperationKind.APPEND, OperationKind.ADD, OperationKind.VOTE), _VALUE
    ),
    **dict.fromkeys((OperationKind.RENEW, OperationKind.RELEASE), _FENCE),
    OperationKind.CAS: {**_VALUE, ("expected", "expected_version"): _ANY},
    OperationKind.INCREMENT: {("value",): _NUMBER},
    OperationKind.ACQUIRE: {("ttl", "value"): _DURATION},
    OperationKind.FENCED_PUT: {**_VALUE, ("lock",): _STRING, **_FENCE},
    OperationKind.TRANSFER: {**_VALUE, ("from",): _STRING, ("to",): _STRING, ("amount",): _INTEGER},
    OperationKind.EVENT: {("watcher",): _PROCESS},
    OperationKind.REPEAT: {("value",): _STRING},
}
"""Of an invocation, by operation."""
_OK_FIELDS: Final[Mapping[str, _RequiredFields]] = {
    OperationKind.READ: {("value", "version"): _ANY},
    OperationKind.READ_ALL: {("value",): _LIST},
    OperationKind.AUDIT: {("value",): _LIST, ("balances",): _BALANCES},
    OperationKind.EVENT: {**_VALUE, ("version",): _VERSION},
    OperationKind.COUNT: {("value",): _NUMBER},
    OperationKind.ACQUIRE: {("fence", "value"): _INTEGER},
    **dict.fromkeys((OperationKind.VOTE, OperationKind.RESULT), _VALUE),
}
"""Of an `ok`."""
_OPTIONAL_NUMBERS: Final[Mapping[str, tuple[str, ...]]] = {
    OperationKind.INCREMENT: ("sum", "max"),
    OperationKind.AUDIT: ("min",),
}
"""Fields that may be left out, by operation."""
_NO_FIELDS: Final[_RequiredFields] = {}


def validate_event(event: Mapping[str, Any], builder: HistoryBuilder) -> dict[str, Any]:
    """The event in the checkers' words. before: what went before it. Raises HistoryError that says what is wrong."""
    _require_fields(event, _PROCESS_AND_TYPE)
    for name in _COMMON_FIELD_RULES.keys() & event.keys():
        _check_field(event, name, _COMMON_FIELD_RULES[name])
    kind = _canonical_name(event["type"], "type of event")
    normalized = {**event, "type": kind}
    if kind == INVOKE:
        _require_fields(event, _OP_AND_KEY)
    if "op" in event:
        normalized["op"] = _canonical_name(event["op"], "operation")
    for name in event.keys() & _OPTIONAL_NUMBERS.get(
        normalized.get("op") or builder.in_flight_kind(event["process"]) or "", ()
    ):
        _check_field(event, name, _NUMBER)
    if kind == INVOKE:
        _require_fields(event, _INVOCATION_FIELDS.get(normalized["op"], _NO_FIELDS))
        if normalized["op"] in (OperationKind.ADD, OperationKind.READ_ALL):  # a weak set is judged less strictly
            _check_field({"level": Level.STRONG, **event}, "level", _LEVEL)
    elif kind == Outcome.OK:
        _require_fields(event, _OK_FIELDS.get(builder.in_flight_kind(event["process"]) or "", _NO_FIELDS))
    return normalized


def _require_fields(event: Mapping[str, Any], required: _RequiredFields) -> None:
    for names, rule in required.items():
        for name in names:
            if name in event:
                _check_field(event, name, rule)
                break
        else:
            similar = difflib.get_close_matches(names[0], event, 1)
            raise HistoryError(f"this event has no {' or '.join(names)}{f'; is it {similar[0]!r}?' if similar else ''}")


def _check_field(event: Mapping[str, Any], name: str, rule: _Rule) -> None:
    if not rule.is_valid(event[name]):
        raise HistoryError(f"{name} is {json.dumps(event[name], ensure_ascii=False)}, and must be {rule.expected}")


@lru_cache
def _canonical_name(name: str, category: str) -> str:
    letters = "".join(filter(str.isalpha, name)).lower()
    known = _NAMES[category]
    if letters in known:
        return known[letters]
    similar = difflib.get_close_matches(letters, known, 1)
    hint = f"did you mean {similar[0]}?" if similar else f"there are {', '.join(dict.fromkeys(known.values()))}"
    raise HistoryError(f"{name!r} is no {category}: {hint}")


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
