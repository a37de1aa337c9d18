"""What stands in the path and the query of a request, taken apart strictly: nothing is guessed and nothing ignored."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import partial
from math import inf
from typing import Any

import msgspec
from msgspec.structs import replace

from kvstore.api import validation
from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.api.validation import invalid_parameter
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.keys import KEY_BYTES_MAX
from kvstore.errors import BadRequest
from kvstore.server.http.parsing.key_path import percent_decode
from kvstore.storage.ballot import parse_version

# -- durations and whole numbers ---------------------------------------------------------------------------------------
# As people write them, `250ms`, `10s`, `5m`: one spelling for each, and no surprises.

UNITS_MS = {"ms": 1, "s": 1_000, "m": 60_000}
LONG_UNITS_MS = {**UNITS_MS, "h": 3_600_000, "d": 86_400_000}


_NUMBER = "0|[1-9][0-9]{0,8}"
"""Without leading zeros, which some read as octal."""
_WHOLE = re.compile(_NUMBER)
_DURATION = re.compile(f"({_NUMBER})(ms|s|m|h|d)")


def duration_ms(name: str, text: object, units_ms: Mapping[str, int] = LONG_UNITS_MS) -> int:
    """The duration in milliseconds. Raises BadRequest."""
    parts = _DURATION.fullmatch(text) if isinstance(text, str) else None
    if parts is None or parts[2] not in units_ms:
        units = ", ".join(units_ms)
        raise invalid_parameter(
            name, f"{text!a:.40} is no duration; write a whole number and one of {units}, such as 250ms or 2s"
        )
    return int(parts[1]) * units_ms[parts[2]]


# -- the query ---------------------------------------------------------------------------------------------------------
# An unknown parameter, one that stands twice, or one that means nothing for this method is refused, never ignored:
# whoever writes `consistancy=strong` must not get something else. Queries repeat endlessly (`?consistency=weak`), so
# each parser keeps what it made of the last thousand of them.
#
# A query is form-encoded, as client libraries write it: there '+' is a space, unlike in a path.

TIMEOUT_S = 5.0
TIMEOUT_S_MAX = 60.0
"""A client that waits longer is better served by trying again: its connection costs a slot all the while."""
LIST_LIMIT = 100
NEVER = "never"
"""The time to live that a touch takes away."""
CACHED_QUERIES_MAX = 1_024
"""Parsed queries kept per route: a few kinds of requests make up all of the traffic that matters."""

_TIMEOUT = re.compile(r"(?:^|&)timeout=([0-9a-z.]+)(?:&|$)")


class QueryParams(msgspec.Struct, frozen=True, gc=False):
    """What a query chose. What its route does not take is as if nobody had said anything."""

    level: Level
    reads_needed: int
    """Replicas that a read needs."""
    writes_needed: int
    timeout_s: float = TIMEOUT_S
    """How long to try. A wait for a lock comes on top of it, in the body."""
    ttl_ms: int = 0
    """How long a value that is put lasts; 0 is for ever."""
    prefix: str = ""
    after: str = ""
    limit: int = LIST_LIMIT
    values: bool = False
    versions: bool = False
    different: bool = False
    details: bool = False
    partition: int = 0
    key: bytes = b""
    at_least: int = 0
    newer_than: int = 0
    """Versions; 0 is none."""
    keep_ttl: bool = False
    idempotency: str = ""
    by: int = 1
    min: int | None = None
    max: int | None = None
    all: bool = False
    saved: bool = False
    heartbeat: bool = False

    def at_strong_level(self, majority: int) -> QueryParams:
        """The same at the strong level."""
        reads = max(self.reads_needed, majority)
        writes = max(self.writes_needed, majority)
        return replace(self, level=Level.STRONG, reads_needed=reads, writes_needed=writes)


class QueryParser:
    """One route's parser."""

    def __init__(
        self, what: str, names: tuple[str, ...], default_level: Level, *, needed: str = "", **defaults: Any
    ) -> None:
        """needed: the one that must be given. defaults: of fields of Choice, where they are this route's own."""
        self._what = what
        self._names = names
        self._needed = needed
        self._default_level = default_level
        self._defaults = defaults
        self.has_level = "consistency" in names
        self._cache: dict[str, QueryParams] = {}
        self._n = 0

    def parse(self, query: str, n: int) -> QueryParams:
        """What the raw query chose, with n replicas a key. Raises BadRequest."""
        if n != self._n:
            self._cache.clear()
            self._n = n
        choice = self._cache.get(query)
        if choice is None:
            choice = self._parse(query, n)
            if len(self._cache) >= CACHED_QUERIES_MAX:
                self._cache.clear()
            self._cache[query] = choice
        return choice

    def requested_level(self, query: str) -> str:
        """The level that a refused request asked for; empty where that can't be made out."""
        try:
            fields = _split(query)
            return validation.level(fields["consistency"]) if "consistency" in fields else self._default_level
        except BadRequest:
            return ""

    def _parse(self, query: str, n: int) -> QueryParams:
        fields = _split(query)
        for name in fields:
            if name not in self._names:
                known = ", ".join(self._names) if self._names else "none at all"
                raise invalid_parameter(_shown(name), f"{self._what} does not take it; known are: {known}")
        if self._needed and self._needed not in fields:
            raise invalid_parameter(self._needed, f"{self._what} needs it")
        if self._needed == "ttl" and fields["ttl"] == NEVER:
            del fields["ttl"]
        values = {name: _PARSERS[name](text) for name, text in fields.items()}
        level = values.pop("consistency", self._default_level)
        reads, writes = (validation.replicas(name, values.pop(name, None), level, n) for name in ("r", "w"))
        renamed = {_FIELDS.get(name, name.replace("-", "_")): value for name, value in values.items()}
        return QueryParams(level, reads, writes, **self._defaults | renamed)


_FIELDS = {"timeout": "timeout_s", "ttl": "ttl_ms"}


def query_parsers(level: Level) -> Mapping[str, QueryParser]:
    """The parsers of all routes, for a node whose requests have this level when they name none."""
    page = ("prefix", "limit", "after")
    write = ("consistency", "w", "timeout", "idempotency")
    return {
        "read": QueryParser("a read", ("consistency", "r", "timeout", "at-least", "newer-than"), level),
        "put": QueryParser("a put", (*write, "ttl", "keep-ttl", "at-least"), level),
        "delete": QueryParser("a delete", (*write, "at-least"), level),
        "incr": QueryParser("an increment", (*write, "by", "min", "max", "ttl"), Level.STRONG),
        "append": QueryParser("an append", (*write, "ttl"), Level.STRONG),
        "touch": QueryParser("a touch", (*write, "ttl"), Level.STRONG, needed="ttl"),
        "getset": QueryParser("a getset", (*write, "ttl", "keep-ttl"), Level.STRONG),
        "txn": QueryParser("a transaction", write, Level.STRONG),
        "count": QueryParser("a count", (*page, "consistency", "r", "timeout"), level, limit=0),
        "sweep": QueryParser("a delete by prefix", (*page, "all", "r", *write), level, limit=0),
        "watch": QueryParser("a watch", ("prefix", "values", "after", "heartbeat", "timeout"), level),
        "batch": QueryParser("a batch", ("consistency", "r", "w", "timeout", "idempotency"), level),
        "listing": QueryParser("a listing", (*page, "values", "consistency", "r", "timeout"), level),
        "placement": QueryParser("a key's placement", ("key", "versions", "timeout"), level, needed="key"),
        "replicas": QueryParser("a comparison of replicas", (*page, "different", "timeout"), level),
        "values": QueryParser("a comparison of values", ("key", "timeout"), level, needed="key"),
        "repair": QueryParser("a repair", ("partition", "timeout"), level, needed="partition", timeout_s=TIMEOUT_S_MAX),
        "lock": QueryParser("a lock", ("timeout",), level),
        "vote": QueryParser("a vote", ("timeout",), level),
        "election": QueryParser("an election", ("timeout",), level),
        "snapshot": QueryParser("the end of a snapshot", ("saved",), level),
        "locks": QueryParser("a list of locks", (*page, "details", "timeout"), level, limit=LIST_LIMIT_MAX),
        "token": QueryParser("a token", ("timeout",), level),
        "none": QueryParser("this route", (), level),
    }


def _split(query: str) -> dict[str, str]:
    """The fields, decoded."""
    fields: dict[str, str] = {}
    for part in query.split("&") if query else ():
        name, equals, text = part.partition("=")
        if not equals:
            raise invalid_parameter(_shown(name), "it has no value; write name=value")
        if name in fields:
            raise invalid_parameter(_shown(name), "it stands there more than once")
        code = "bad-key" if name == "key" else "bad-parameter"
        coded = percent_decode(text.replace("+", " "), _shown(name), code)
        fields[name] = validation.text(_shown(name), coded, KEY_BYTES_MAX, bytes_min=0, code=code).decode()
    return fields


def _shown(name: str) -> str:
    return name if len(name) <= 64 and name.isprintable() and name.isascii() else "?"


def parse_timeout(text: str) -> float:
    """`250ms`, `2s` or `1m` in seconds. Raises BadRequest."""
    return validation.time_ms("timeout", duration_ms("timeout", text, UNITS_MS), 0.001, TIMEOUT_S_MAX) / 1000


def timeout_in_query(query: str) -> float:
    """The `timeout` of a query of any kind, in seconds; infinite where it names none that can be read."""
    found = _TIMEOUT.search(query)
    try:
        return parse_timeout(found[1]) if found else inf
    except BadRequest:
        return inf


def parse_ttl(text: str, *, may_be_never: bool = False) -> int:
    """`250ms`, `30s`, `5m`, `1h` or `7d` in milliseconds. Raises BadRequest."""
    return 0 if may_be_never and text == NEVER else validation.ttl_ms(duration_ms("ttl", text))


def _whole(name: str, text: str) -> int:
    if _WHOLE.fullmatch(text):
        return int(text)
    raise invalid_parameter(name, f"{text!a:.40} is no whole number, from 0 on")


def _number(name: str, text: str) -> int:
    if re.fullmatch("[-+ ]?(0|[1-9][0-9]*)", text):  # a plus that was not escaped has become a space
        return int(text)
    raise invalid_parameter(name, f"{text!a:.40} is no whole number")


def _version(name: str, text: str) -> int:
    try:
        return parse_version(text.strip('"'))
    except ValueError as wrong:
        raise invalid_parameter(name, str(wrong)) from None


def _idempotency(text: str) -> str:
    if text in ("required", "auto", "logged"):
        return text
    raise invalid_parameter("idempotency", f"{text!a:.40} is neither required nor auto nor logged")


def _count(text: str) -> int | str:
    return int(text) if _WHOLE.fullmatch(text) else text  # of which checks.replicas knows what it may be


def _switch(name: str, text: str) -> bool:
    if text in ("true", "false"):
        return text == "true"
    raise invalid_parameter(name, f"{text!a:.40} is neither true nor false")


_PARSERS: dict[str, Callable[[str], Any]] = {
    "consistency": validation.level,
    "r": _count,
    "w": _count,
    "timeout": parse_timeout,
    "ttl": parse_ttl,
    "prefix": str,
    "after": str,
    "limit": lambda text: validation.limit(_whole("limit", text)),
    **{
        name: partial(_switch, name)
        for name in ("values", "versions", "different", "details", "keep-ttl", "all", "saved", "heartbeat")
    },
    **{name: partial(_number, name) for name in ("by", "min", "max")},
    **{name: partial(_version, name) for name in ("at-least", "newer-than")},
    "idempotency": _idempotency,
    "partition": partial(_whole, "partition"),
    "key": lambda text: validation.key(text.encode()),
}
"""By name, of texts that are decoded."""
