"""Validation of the events in a history file, and translation of other tools' operation names into kvstore's."""

import difflib
import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final, NamedTuple

from kvstore.api.parsers.text_values import seconds
from kvstore.cluster.model.consistency import Level
from kvstore.tools.verify.checkers import quorums
from kvstore.tools.verify.checkers.sessions import MONOTONIC_READS, READ_YOUR_WRITES
from kvstore.tools.verify.history import INVOKE, HistoryBuilder, HistoryError, OperationKind, Outcome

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
"""The operation kind for each operation name that a history file may use.

Names are looked up by their lowercase letters only, so weak_read and WeakRead both match.
"""
_TYPES: Final = {INVOKE: INVOKE} | {outcome.value: outcome for outcome in Outcome} | {"info": Outcome.UNKNOWN}
"""The event type for each `type` value that a history file may use. "info" is Jepsen's name for "unknown"."""
_NAMES: Final[Mapping[str, Mapping[str, str]]] = {"operation": _KINDS, "event type": _TYPES}


class _Rule(NamedTuple):
    """A test for the value of an event field, with a description of valid values for the error message."""

    is_valid: Callable[[Any], bool]
    expected: str


def _list_of(is_valid: Callable[[Any], bool], items: str) -> _Rule:
    return _Rule(lambda value: isinstance(value, list) and all(map(is_valid, value)), f"a list of {items}")


def _object_of(is_valid: Callable[[Any], bool], pairs: str) -> _Rule:
    expected = f"an object that maps {pairs}"
    return _Rule(lambda value: isinstance(value, dict) and all(map(is_valid, value.values())), expected)


def _is_duration(value: Any) -> bool:
    with suppress(ValueError):
        return isinstance(value, int | float | str) and seconds(0, 1e12)(str(value)) >= 0
    return value is None


def _is_entry(entry: Any) -> bool:
    match entry:
        case [int() | str(), int(), str() | None]:
            return True
        case _:
            return False


_ANY: Final = _Rule(lambda value: True, "a value")
_NUMBER: Final = _Rule(lambda value: isinstance(value, int | float) and not isinstance(value, bool), "a number")
_SECONDS: Final = _Rule(lambda value: _NUMBER.is_valid(value) and value >= 0, "a number of seconds, at least 0")
_INTEGER: Final = _Rule(lambda value: type(value) is int, "an integer, without quotes")
_STRING: Final = _Rule(lambda value: isinstance(value, str), "a string, in quotes")
_LIST: Final = _Rule(lambda value: isinstance(value, list), "a list")
_OBJECT: Final = _Rule(lambda value: isinstance(value, dict), "an object")
_DOCUMENT: Final = _Rule(lambda value: isinstance(value, dict | None), "an object or null")
_VERSION: Final = _Rule(lambda value: value is None or type(value) in (str, int), "a string, an integer or null")
_DURATION: Final = _Rule(_is_duration, "a number of seconds, or a duration such as 10s")
_CLAIMS: Final = _list_of(
    lambda claim: claim in (MONOTONIC_READS, READ_YOUR_WRITES), f"{MONOTONIC_READS} and {READ_YOUR_WRITES}"
)
_BALANCES: Final = _object_of(_INTEGER.is_valid, "accounts to integers")
_VALUES: Final = _object_of(lambda text: isinstance(text, str | None), "keys to strings or null")
_VERSIONS: Final = _object_of(_VERSION.is_valid, "keys to versions")
_ENTRIES: Final = _list_of(_is_entry, "entries, each a list of a version, a time in milliseconds, and a string or null")
_KEYS: Final = _list_of(_STRING.is_valid, "keys")
_LEVEL: Final = _Rule(lambda value: value in list(Level), f"one of {', '.join(Level)}")
_PROCESS: Final = _Rule(lambda value: type(value) in (str, int), "a string or an integer")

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
"""The validation rules for fields that any event in a history file may have."""
_RequiredFields = Mapping[tuple[str, ...], _Rule]
"""The fields that an event in a history file must have, each with its validation rule.

Each key is a tuple of alternative field names, of which one must be present.
"""
_PROCESS_AND_TYPE: Final[_RequiredFields] = {("process",): _PROCESS, ("type",): _STRING}
_OP_AND_KEY: Final[_RequiredFields] = {("op",): _ANY, ("key",): _ANY}
_VALUE: Final[_RequiredFields] = {("value",): _ANY}
_FENCE: Final[_RequiredFields] = {("fence",): _INTEGER}
_BOUND: Final[_RequiredFields] = {("max_staleness",): _SECONDS, ("at",): _NUMBER}
_QUORUM: Final[_RequiredFields] = {("level",): _LEVEL, ("n",): _INTEGER}
_READ_QUORUM: Final[_RequiredFields] = {**_QUORUM, ("r",): _INTEGER}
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
    **dict.fromkeys((OperationKind.MIRROR_READ, OperationKind.BOUNDED_READ), _BOUND),
    OperationKind.REPEAT: {("value",): _STRING},
    OperationKind.PATCH: {("value",): _OBJECT},
    OperationKind.REPLACE: {("value",): _DOCUMENT},
    OperationKind.CHANGE: {("value",): _VALUES},
    OperationKind.POLICY: {("value",): _INTEGER},
    OperationKind.PLAN: {("value",): _INTEGER},
    OperationKind.QUORUM_WRITE: {**_VALUE, **_QUORUM, ("w",): _INTEGER},
    OperationKind.QUORUM_PREFIX_DELETE: {**_READ_QUORUM, ("w",): _INTEGER},
    **dict.fromkeys(quorums.READS, _READ_QUORUM),
}
"""The fields that an invocation event must have, by operation kind."""
_OK_FIELDS: Final[Mapping[str, _RequiredFields]] = {
    OperationKind.READ: {("value", "version"): _ANY},
    OperationKind.READ_ALL: {("value",): _LIST},
    OperationKind.READ_DOCUMENT: {("value",): _DOCUMENT},
    OperationKind.AUDIT: {("value",): _LIST, ("balances",): _BALANCES},
    OperationKind.MIRROR_AUDIT: {("value",): _LIST, ("balances",): _BALANCES},
    OperationKind.EVENT: {**_VALUE, ("version",): _VERSION},
    OperationKind.COUNT: {("value",): _NUMBER},
    OperationKind.ACQUIRE: {("fence", "value"): _INTEGER},
    **dict.fromkeys((OperationKind.VOTE, OperationKind.RESULT, OperationKind.MIRROR_READ), _VALUE),
    OperationKind.BOUNDED_READ: _VALUE,
    OperationKind.CHANGE: {("value",): _VERSIONS},
    OperationKind.ENTRIES: {("value",): _ENTRIES},
    OperationKind.PLAN: {("value",): _VALUES},
    OperationKind.QUORUM_WRITE: {("version",): _VERSION},
    OperationKind.QUORUM_READ: _VALUE,
    OperationKind.QUORUM_COUNT: {("value",): _INTEGER},
}
"""The fields that the completion event of a successful operation must have, by operation kind."""
_OPTIONAL_FIELDS: Final[Mapping[str, Mapping[str, _Rule]]] = {
    OperationKind.INCREMENT: {"sum": _NUMBER, "max": _NUMBER},
    OperationKind.MIRROR_READ: {"max_staleness": _SECONDS},
    OperationKind.BOUNDED_READ: {"max_staleness": _SECONDS, "age": _SECONDS},
    OperationKind.AUDIT: {"min": _NUMBER},
    OperationKind.MIRROR_AUDIT: {"min": _NUMBER},
    OperationKind.PLAN: {"unknown": _KEYS},
    **{
        kind: {"level": _LEVEL, "n": _INTEGER, "r": _INTEGER, "w": _INTEGER, "site": _STRING}
        for kind in (*quorums.READS, *quorums.CHANGES, OperationKind.QUORUM_PREFIX_DELETE)
    },
}
"""The rules for fields that an event may have, by operation kind."""


def validate_event(event: Mapping[str, Any], builder: HistoryBuilder) -> dict[str, Any]:
    """Validate an event and return a copy that uses the canonical names for its type and operation.

    `builder` holds the preceding events, which tell what kind of operation a completion belongs to. Raise HistoryError
    if the event is invalid.
    """
    _require_fields(event, _PROCESS_AND_TYPE)
    for name in _COMMON_FIELD_RULES.keys() & event.keys():
        _check_field(event, name, _COMMON_FIELD_RULES[name])
    kind = _canonical_name(event["type"], "event type")
    normalized = {**event, "type": kind}
    if kind == INVOKE:
        _require_fields(event, _OP_AND_KEY)
    if "op" in event:
        normalized["op"] = _canonical_name(event["op"], "operation")
    optional = _OPTIONAL_FIELDS.get(normalized.get("op") or builder.in_flight_kind(event["process"]) or "", {})
    for name in event.keys() & optional.keys():
        _check_field(event, name, optional[name])
    if kind == INVOKE:
        _require_fields(event, _INVOCATION_FIELDS.get(normalized["op"], {}))
        if normalized["op"] in (OperationKind.ADD, OperationKind.READ_ALL):  # The level decides how a set is checked.
            _check_field({"level": Level.STRONG, **event}, "level", _LEVEL)
    elif kind == Outcome.OK:
        _require_fields(event, _OK_FIELDS.get(builder.in_flight_kind(event["process"]) or "", {}))
    return normalized


def _require_fields(event: Mapping[str, Any], required: _RequiredFields) -> None:
    for names, rule in required.items():
        for name in names:
            if name in event:
                _check_field(event, name, rule)
                break
        else:
            similar = difflib.get_close_matches(names[0], event, 1)
            hint = f"; is {similar[0]!r} a typo?" if similar else ""
            raise HistoryError(f"the event is missing field {' or '.join(names)}{hint}")


def _check_field(event: Mapping[str, Any], name: str, rule: _Rule) -> None:
    if not rule.is_valid(event[name]):
        actual = json.dumps(event[name], ensure_ascii=False)
        raise HistoryError(f"invalid {name} {actual}: must be {rule.expected}")


@lru_cache
def _canonical_name(name: str, category: str) -> str:
    """Return the canonical name of an operation or event type. Raise HistoryError if the name is unknown."""
    letters = "".join(filter(str.isalpha, name)).lower()
    known = _NAMES[category]
    if letters in known:
        return known[letters]
    similar = difflib.get_close_matches(letters, known, 1)
    hint = f"did you mean {similar[0]}?" if similar else f"expected one of {', '.join(dict.fromkeys(known.values()))}"
    raise HistoryError(f"unknown {category} {name!r}: {hint}")
