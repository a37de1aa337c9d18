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
from kvstore.tools.verify.history import INVOKE, Collector, History, HistoryError, Kind, Outcome

_KINDS: Final = {kind.replace("-", ""): kind for kind in Kind} | {
    "write": Kind.PUT, "set": Kind.PUT, "get": Kind.READ, "del": Kind.DELETE, "remove": Kind.DELETE,
    "compareandset": Kind.CAS, "compareandswap": Kind.CAS, "inc": Kind.INCREMENT, "incr": Kind.INCREMENT,
    "lock": Kind.ACQUIRE, "unlock": Kind.RELEASE,
}  # fmt: skip
"""By its letters alone: weak-read is also weak_read and WeakRead."""
_TYPES: Final = {INVOKE: INVOKE} | {outcome.value: outcome for outcome in Outcome} | {"info": Outcome.UNKNOWN}
"""Jepsen says info."""
_NAMES: Final[Mapping[str, Mapping[str, str]]] = {"operation": _KINDS, "type of event": _TYPES}


class _Rule(NamedTuple):
    fits: Callable[[Any], bool]
    right: str


def _is_duration(value: Any) -> bool:
    with suppress(ValueError):
        return isinstance(value, int | float | str) and seconds(0, 1e12)(str(value)) >= 0
    return value is None


_ANY: Final = _Rule(lambda value: True, "a value")
_NUMBER: Final = _Rule(lambda value: isinstance(value, int | float) and not isinstance(value, bool), "a number")
_WHOLE: Final = _Rule(lambda value: type(value) is int, "a whole number, without quotes")
_TEXT: Final = _Rule(lambda value: isinstance(value, str), "a text, in quotes")
_LIST: Final = _Rule(lambda value: isinstance(value, list), "a list")
_VERSION: Final = _Rule(lambda value: value is None or type(value) in (str, int), "a text, a whole number or null")
_DURATION: Final = _Rule(_is_duration, "a number of seconds, or a duration such as 10s")
_CLAIMS: Final = _Rule(
    lambda value: isinstance(value, list) and all(claim in (MONOTONIC_READS, READ_YOUR_WRITES) for claim in value),
    f"a list of {MONOTONIC_READS} and {READ_YOUR_WRITES}",
)
_BALANCES: Final = _Rule(
    lambda value: isinstance(value, dict) and all(map(_WHOLE.fits, value.values())), "whole numbers by account"
)
_LEVEL: Final = _Rule(lambda value: value in list(Level), f"one of {', '.join(Level)}")
_PROCESS: Final = _Rule(lambda value: type(value) in (str, int), "a text or a whole number")

_FIELDS: Final = {
    "op": _TEXT,
    "key": _TEXT,
    "at": _NUMBER,
    "version": _VERSION,
    "expected_version": _VERSION,
    "ttl": _DURATION,
    "permits": _WHOLE,
    "claims": _CLAIMS,
}
"""Wherever they stand."""
_Needs = Mapping[tuple[str, ...], _Rule]
"""One of each of these fields must be there, and fit."""
_EVENT: Final[_Needs] = {("process",): _PROCESS, ("type",): _TEXT}
_CALL: Final[_Needs] = {("op",): _ANY, ("key",): _ANY}
_VALUE: Final[_Needs] = {("value",): _ANY}
_FENCE: Final[_Needs] = {("fence",): _WHOLE}
_ASKED: Final[Mapping[str, _Needs]] = {
    **dict.fromkeys((Kind.PUT, Kind.WEAK_PUT, Kind.APPEND, Kind.ADD, Kind.VOTE), _VALUE),
    **dict.fromkeys((Kind.RENEW, Kind.RELEASE), _FENCE),
    Kind.CAS: {**_VALUE, ("expected", "expected_version"): _ANY},
    Kind.INCREMENT: {("value",): _NUMBER},
    Kind.ACQUIRE: {("ttl", "value"): _DURATION},
    Kind.FENCED_PUT: {**_VALUE, ("lock",): _TEXT, **_FENCE},
    Kind.TRANSFER: {**_VALUE, ("from",): _TEXT, ("to",): _TEXT, ("amount",): _WHOLE},
    Kind.EVENT: {("watcher",): _PROCESS},
    Kind.REPEAT: {("value",): _TEXT},
}
"""Of an invocation, by operation."""
_TOLD: Final[Mapping[str, _Needs]] = {
    Kind.READ: {("value", "version"): _ANY},
    Kind.READ_ALL: {("value",): _LIST},
    Kind.AUDIT: {("value",): _LIST, ("balances",): _BALANCES},
    Kind.EVENT: {**_VALUE, ("version",): _VERSION},
    Kind.COUNT: {("value",): _NUMBER},
    Kind.ACQUIRE: {("fence", "value"): _WHOLE},
    **dict.fromkeys((Kind.VOTE, Kind.RESULT), _VALUE),
}
"""Of an `ok`."""
_NUMBERS: Final[Mapping[str, tuple[str, ...]]] = {Kind.INCREMENT: ("sum", "max"), Kind.AUDIT: ("min",)}
"""Fields that may be left out, by operation."""
_NOTHING: Final[_Needs] = {}


def understand(event: Mapping[str, Any], before: Collector) -> dict[str, Any]:
    """The event in the checkers' words. before: what went before it. Raises HistoryError that says what is wrong."""
    _need(event, _EVENT)
    for name in _FIELDS.keys() & event.keys():
        _hold(event, name, _FIELDS[name])
    kind = _named(event["type"], "type of event")
    plain = {**event, "type": kind}
    if kind == INVOKE:
        _need(event, _CALL)
    if "op" in event:
        plain["op"] = _named(event["op"], "operation")
    for name in event.keys() & _NUMBERS.get(plain.get("op") or before.in_flight(event["process"]) or "", ()):
        _hold(event, name, _NUMBER)
    if kind == INVOKE:
        _need(event, _ASKED.get(plain["op"], _NOTHING))
        if plain["op"] in (Kind.ADD, Kind.READ_ALL):  # a weak set is judged less strictly
            _hold({"level": Level.STRONG, **event}, "level", _LEVEL)
    elif kind == Outcome.OK:
        _need(event, _TOLD.get(before.in_flight(event["process"]) or "", _NOTHING))
    return plain


def _need(event: Mapping[str, Any], needs: _Needs) -> None:
    for names, rule in needs.items():
        for name in names:
            if name in event:
                _hold(event, name, rule)
                break
        else:
            near = difflib.get_close_matches(names[0], event, 1)
            raise HistoryError(f"this event has no {' or '.join(names)}{f'; is it {near[0]!r}?' if near else ''}")


def _hold(event: Mapping[str, Any], name: str, rule: _Rule) -> None:
    if not rule.fits(event[name]):
        raise HistoryError(f"{name} is {json.dumps(event[name], ensure_ascii=False)}, and must be {rule.right}")


@lru_cache
def _named(name: str, what: str) -> str:
    letters = "".join(filter(str.isalpha, name)).lower()
    known = _NAMES[what]
    if letters in known:
        return known[letters]
    near = difflib.get_close_matches(letters, known, 1)
    right = f"did you mean {near[0]}?" if near else f"there are {', '.join(dict.fromkeys(known.values()))}"
    raise HistoryError(f"{name!r} is no {what}: {right}")


ETCD_KEY: Final = "register"
"""Such a log is of one key and does not say which."""
SHOWN_MAX: Final = 80
"""Characters of a line that a message repeats."""

_BETWEEN: Final = re.compile(r"[\s,\[\]]*")
"""What stands between events in JSON: a new line, or what makes an array of them."""
_ETCD_LINE: Final = re.compile(r"INFO\s+jepsen\.util\s+-\s+(\S+)\s+:(\w+)\s+:([\w-]+)\s+(.*)")
_ETCD_PAIR: Final = re.compile(r"\[\s*(-?\d+|nil)[\s,]+(-?\d+|nil)\s*\]")
_KV_FIELD: Final = re.compile(r'[\s,]*:(\w+)\s+(?::([\w-]+)|"((?:[^"\\]|\\.)*)"|(-?\d+)|(nil))(?=[\s,}])')

Event = dict[str, Any]


def read_as(path: Path, form: str) -> History:
    """The history in a file of that format. Raises HistoryError, with the number of the line.

    Left out, which the history's notes say, is a last event that was cut short, for the call that it tells of stays
    open, and what Jepsen's nemesis did.
    """
    text = _text(path)
    pieces_of, event_of, example = FORMATS[form]
    collector = Collector()
    notes = []
    faults = 0
    for line, piece in pieces_of(text):
        event = event_of(piece, line)
        if event is None and isinstance(piece, str) and text.endswith(piece) and not piece.endswith("}"):
            notes.append(f"the last event, in line {line}, is cut short and was left out")
            continue
        if event is not None and event.get("process") in ("nemesis", ":nemesis"):
            faults += 1
            continue
        try:
            if event is None:
                raise HistoryError(f"{str(piece)[:SHOWN_MAX]!r} is no event, which looks like {example}")
            collector.add(understand(event, collector))
        except HistoryError as error:
            raise HistoryError(f"{path}, line {line}: {error}") from None
    if not notes and text[-1:].isalnum():
        notes.append("the last line has no end: if the file was cut short, so may its value be")
    if faults:
        notes.append(f"{faults:,} events of the nemesis, which is no client, were left out")
    return collector.history(str(path), notes)


def guess_format(path: Path) -> str:
    """The format that the first line looks like."""
    first = _text(path).lstrip().partition("\n")[0]
    if "jepsen.util" in first:
        return "etcd"
    return "kv" if re.match(r"\{\s*:", first) else "jsonl"


def _text(path: Path) -> str:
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
    decode = json.JSONDecoder(parse_float=_number, parse_constant=_refuse).raw_decode
    line = 1
    end = 0
    while (start := _BETWEEN.match(text, end).end()) < len(text):  # type: ignore[union-attr]  # it matches nothing, too
        line += text.count("\n", end, start)
        try:
            value, end = decode(text, start)
        except (ValueError, RecursionError):
            value, _, _ = text[start:].partition("\n")
            end = start + len(value)
        yield line, value
        line += text.count("\n", start, end)


def _number(text: str) -> int | float:
    """Some programs write every number with a point: process 1.0."""
    number = float(text)
    return int(number) if number.is_integer() else number


def _refuse(constant: str) -> None:
    raise ValueError(f"{constant} is no JSON")


def _json_event(value: Any, line: int) -> Event | None:
    return value if isinstance(value, dict) else None


def _etcd_event(text: str, line: int) -> Event | None:
    """A failed cas saw another value than it expected; a read that timed out says nothing; `:info` is open for ever."""
    match = _ETCD_LINE.fullmatch(text)
    if match is None:
        return None
    process = match[1]
    kind = match[2].lower()
    function = match[3].lower()
    value = match[4]
    event = {"process": _value(process), "type": kind, "op": function, "key": ETCD_KEY, "at": float(line)}
    pair = _ETCD_PAIR.fullmatch(value)
    if function == "cas":
        if kind == "invoke":
            return pair and {**event, "expected": _value(pair[1]), "value": _value(pair[2])}
        return {**event, "type": "conflict"} if kind == "fail" and pair else event
    return {**event, "value": _value(value)} if _says_value(kind, function) else event


def _kv_event(text: str, line: int) -> Event | None:
    """A key begins as an empty text, so that is what nil stands for."""
    event: Event = {"at": float(line)}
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
    if not _says_value(kind, function):
        event.pop("value", None)
    elif event.get("value", "") is None:
        event["value"] = ""
    return event


def _says_value(kind: str, function: str) -> bool:
    """Whether the value there is one that was written or read; all other lines repeat it, or have nil."""
    return (kind, function in ("read", "get")) in (("invoke", False), ("ok", True))


def _value(text: str) -> int | str | None:
    try:
        return None if text == "nil" else int(text)
    except ValueError:
        return text


def _unescaped(text: str) -> str:
    return re.sub(r"\\(.)", lambda match: {"n": "\n", "t": "\t", "r": "\r"}.get(match[1], match[1]), text)


FORMATS: Final[
    Mapping[str, tuple[Callable[[str], Iterator[tuple[int, Any]]], Callable[[Any, int], Event | None], str]]
] = {
    "jsonl": (_json_values, _json_event, '{"process": 1, "type": "invoke", "op": "put", "key": "k", "value": "v"}'),
    "etcd": (_lines, _etcd_event, "INFO  jepsen.util - 1 :invoke :write 2 (or :cas [1 2])"),
    "kv": (_lines, _kv_event, '{:process 1, :type :invoke, :f :put, :key "k", :value "v"}'),
}
"""How a text is divided, what event each piece is, and how one looks."""
INITIAL: Final[Mapping[str, Any]] = {"jsonl": None, "etcd": None, "kv": ""}
"""What a key holds at the beginning, by format."""
