"""Parses the query parameters of a request, which ../options.toml declares, and durations such as `250ms`.

A parameter that is unknown, repeated or meaningless for the route is rejected, never ignored: a client that misspells
`consistency=strong` must not silently get another level. The same queries arrive again and again, so each parser caches
its results. A query is form-encoded, so `+` means a space there, unlike in a path.
"""

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from math import inf
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.api.operations import ATOMIC, NEVER
from kvstore.api.rules import validation
from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.model.consistency import BOUNDED, LOCAL, Level, Site, adjusted_quorum_size, strong_quorum
from kvstore.cluster.model.consistency_policies import AlsoLocal
from kvstore.cluster.model.keys import KEY_BYTES_MAX
from kvstore.cluster.model.listing_snapshot import ListingSnapshot
from kvstore.cluster.model.usage import DEPTH_MAX
from kvstore.errors import BadRequest
from kvstore.server.http.parsing.key_path import percent_decode
from kvstore.server.http.parsing.options import OPTIONS, ROUTE_NOUNS, options_of
from kvstore.storage.ballot import parse_version

# -- Durations ---------------------------------------------------------------------------------------------------------

UNITS_MS = {"ms": 1, "s": 1_000, "m": 60_000}
LONG_UNITS_MS = {**UNITS_MS, "h": 3_600_000, "d": 86_400_000}


_NUMBER = "0|[1-9][0-9]{0,8}"
"""Matches a non-negative integer. Leading zeros are not allowed, because some programs read them as octal."""
_DURATION = re.compile(f"({_NUMBER})(ms|s|m|h|d)")


def duration_ms(name: str, text: object, units_ms: Mapping[str, int] = LONG_UNITS_MS) -> int:
    """Convert a duration such as `250ms` or `10s` to milliseconds. Raises BadRequest for the parameter `name`."""
    parts = _DURATION.fullmatch(text) if isinstance(text, str) else None
    if parts is None or parts[2] not in units_ms:
        units = ", ".join(units_ms)
        raise invalid_parameter(
            name, f"{text!a:.40} is not a duration; write an integer and a unit ({units}), such as 250ms or 2s"
        )
    return int(parts[1]) * units_ms[parts[2]]


# -- Query parameters --------------------------------------------------------------------------------------------------

TIMEOUT_S = 5.0
TIMEOUT_S_MAX = 60.0
"""The longest timeout of a request. A client that needs longer should retry, as a waiting request holds a connection.
"""
LIST_LIMIT = 100
CURSOR_BYTES_MAX = 2 * KEY_BYTES_MAX
"""A cursor holds a key in Base64."""
NEW_SNAPSHOT = "true"
CACHED_QUERIES_MAX = 1_024
"""How many parsed queries each route caches. A few distinct queries make up nearly all traffic."""

_TIMEOUT = re.compile(r"(?:^|&)timeout=([0-9a-z.]+)(?:&|$)")
_NOT_WITH_BOUND = ("consistency", "r", "w", "idempotency")
_RETRY_PARAMETERS = ("change_id", "retry_after_ms", "retry_at")


class PolicyDefaults(NamedTuple):
    """The level, `r` and `w` that policies give to a query that names none. See policy_defaults.py."""

    level: Level
    r: int | AlsoLocal
    w: int | AlsoLocal


ANY_DEFAULTS = PolicyDefaults(Level.WEAK, 1, 1)
"""For reading a query before its policies are known. It rejects nothing that other defaults would accept."""


class QueryParams(msgspec.Struct, frozen=True, gc=False):
    """The parsed query parameters of a request. A parameter that the route does not accept has its default value."""

    level: Level
    reads_needed: int
    """The number of replicas that must reply to a read."""
    writes_needed: int
    timeout_s: float = TIMEOUT_S
    """The timeout of the request. The time spent waiting for a lock is set in the body and is additional."""
    ttl_ms: int = 0
    """The TTL of the written value, or 0 if the value does not expire."""
    prefix: str = ""
    after: str = ""
    start: str = ""
    end: str = ""
    reverse: bool = False
    delimiter: str = ""
    depth: int = 1
    cursor: str = ""
    limit: int = LIST_LIMIT
    values: bool = False
    versions: bool = False
    different: bool = False
    details: bool = False
    problems: bool = False
    without: tuple[str, ...] = ()
    without_zone: tuple[str, ...] = ()
    without_site: tuple[str, ...] = ()
    partition: int = 0
    key: bytes = b""
    at_least: int = 0
    """The oldest version of the key that the request may see, or 0 for no limit."""
    newer_than: int = 0
    """A read responds 304 unless the key's version is newer than this version. 0 means no such condition."""
    max_staleness_s: float | None = None
    """The bound of a read. Its `level` is then strong, which is how the node reads if it cannot prove the bound."""
    before: int = 0
    version: int | None = None
    at_ms: int = 0
    keep_ttl: bool = False
    idempotency: str = ""
    integers: tuple[tuple[str, int], ...] = ()
    """The integer fields of an atomic operation, such as the `by` of an increment."""
    all: bool = False
    saved: bool = False
    heartbeat: bool = False
    progress: bool = False
    snapshot: str = ""
    """NEW_SNAPSHOT to start a listing of one moment, the id of its snapshot to continue it, or else empty."""
    release: bool = False
    return_document: bool = False
    change_id: str = ""
    retry_after_ms: int | None = None
    """The time since the first attempt of a weak or eventual change began, or None if the request is that attempt."""
    retry_at: str = ""
    accept_loss: str | None = None
    """The id of the only loss of history that a policy change may cause, or None to allow any."""
    literal: bool = False
    """True if the caller confirms that a `*` or a space in the prefix of a policy is part of the keys."""
    follows_policy: bool = False
    """True if the query was parsed with PolicyDefaults."""
    named: frozenset[str] = frozenset()
    """Which of `consistency`, `r` and `w` the query has. It is empty unless `follows_policy` is True."""

    def at_strong_level(self, majority: int) -> QueryParams:
        """Return a copy of the parameters with the strong consistency level and quorums of at least a majority."""
        reads = strong_quorum(self.reads_needed, majority)
        writes = strong_quorum(self.writes_needed, majority)
        return replace(self, level=Level.STRONG, reads_needed=reads, writes_needed=writes, max_staleness_s=None)


class QueryParser:
    """Parses and validates the query string of one route, and caches the results."""

    def __init__(self, route: str, node_level: Level) -> None:
        """`route` is a name in options.toml, and `node_level` is the node's default consistency level."""
        self._route = route
        self._options = options_of(route)
        self._required = next((name for name, usage in self._options.items() if usage.required), "")
        self._integers = [name for name in self._options if OPTIONS[name].field == "integers"]
        self.default_level = Level.STRONG if route in _STRONG_BY_DEFAULT else node_level
        self.has_level = "consistency" in self._options
        self._cache: dict[str | tuple[str, PolicyDefaults], QueryParams] = {}
        self._site: Site | None = None

    def parse(self, query: str, site: Site, policy: PolicyDefaults | None = None) -> QueryParams:
        """Parse a raw query string for a node at this site. Raises BadRequest."""
        if site is not self._site:
            self._cache.clear()
            self._site = site
        cache_key = query if policy is None else (query, policy)
        params = self._cache.get(cache_key)
        if params is None:
            params = self._parse(query, site, policy)
            if len(self._cache) >= CACHED_QUERIES_MAX:
                self._cache.clear()
            if not params.change_id:  # Every id is new.
                self._cache[cache_key] = params
        return params

    def requested_level(self, query: str) -> str:
        """Return the consistency level that a rejected request asked for, or an empty string if that is unclear."""
        try:
            fields = _split(query)
            if "max-staleness" in fields:
                return BOUNDED
            return validation.level(fields["consistency"]) if "consistency" in fields else self.default_level
        except BadRequest:
            return ""

    def _parse(self, query: str, site: Site, policy: PolicyDefaults | None) -> QueryParams:
        fields = _split(query)
        for name in fields:
            if name not in self._options:
                noun, known = ROUTE_NOUNS[self._route], ", ".join(self._options) or "no parameters"
                raise invalid_parameter(
                    _printable_name(name), f"{noun} does not accept this parameter; it accepts: {known}"
                )
        if self._required and self._required not in fields:
            raise invalid_parameter(self._required, f"{ROUTE_NOUNS[self._route]} requires this parameter")
        if self._required == "ttl" and fields["ttl"] == NEVER:
            del fields["ttl"]
        values = {name: _PARSERS[OPTIONS[name].parser](name, text) for name, text in fields.items()}
        values["integers"] = tuple((name, values.pop(name)) for name in self._integers if name in values)
        if "max-staleness" in values:
            validation.reject_with_bound(**{name: values.get(name) for name in _NOT_WITH_BOUND})
            values["consistency"] = Level.STRONG
        default_level = self.default_level if policy is None else policy.level
        level = values.pop("consistency", Level.STRONG if values.get("snapshot") else default_level)
        if values.get("snapshot") and level is not Level.STRONG:
            raise invalid_parameter("snapshot", "a snapshot needs the strong level; leave out `consistency`")
        if values.get("release") and values.get("snapshot", "") in ("", NEW_SNAPSHOT):
            raise invalid_parameter("release", "give the id of the snapshot to release in `snapshot`")
        if "change_id" in values and level is Level.STRONG:
            raise invalid_parameter("change_id", "a strong request takes an Idempotency-Key instead")
        if values.keys() & _RETRY_PARAMETERS not in (set(), {"change_id"}, {*_RETRY_PARAMETERS}):
            raise invalid_parameter("change_id", "a retry needs all of change_id, retry_after_ms and retry_at")
        reads = self._quorum("r", values.pop("r", None), level, site, policy and policy.r)
        writes = self._quorum("w", values.pop("w", None), level, site, policy and policy.w)
        if policy is not None:
            values |= {"follows_policy": True, "named": frozenset(fields.keys() & {"consistency", "r", "w"})}
        renamed = {_FIELDS.get(name, name.replace("-", "_")): value for name, value in values.items()}
        return QueryParams(level, reads, writes, **_ROUTE_DEFAULTS.get(self._route, {}) | renamed)

    def _quorum(
        self, name: str, given: int | str | None, level: Level, site: Site, default: int | AlsoLocal | None
    ) -> int:
        """Return the `r` or `w` that the query gives, or else the default of the policies."""
        takes_local = self._route in _LOCAL_QUORUM_ROUTES
        if given == LOCAL and not takes_local:
            raise validation.no_local_quorum(name, ROUTE_NOUNS[self._route])
        if given is None and isinstance(default, AlsoLocal):
            given = default.quorum(site, can_be_local=takes_local and level is not Level.STRONG)
        elif given is None and isinstance(default, int):
            return adjusted_quorum_size(level, site.n, default)
        return validation.replicas(name, given, level, site)


_FIELDS = {name: option.field for name, option in OPTIONS.items() if option.field}
_ROUTE_DEFAULTS: dict[str, dict[str, Any]] = {
    "count": {"limit": 0},
    "sweep": {"limit": 0},
    "locks": {"limit": LIST_LIMIT_MAX},
    "usage": {"delimiter": "/"},
    "repair": {"timeout_s": TIMEOUT_S_MAX},
}
"""The default values of QueryParams fields that differ for a route."""
_LOCAL_QUORUM_ROUTES = ("read", "put", "delete", "batch", "listing", "count")
_STRONG_BY_DEFAULT = ("txn", *(spec.name for spec in ATOMIC))


def query_parsers(level: Level) -> Mapping[str, QueryParser]:
    """Return the query parsers of all routes by name. `level` is the node's default consistency level."""
    return {route: QueryParser(route, level) for route in ROUTE_NOUNS}


def _split(query: str) -> dict[str, str]:
    """Split a query string into its decoded parameters. Raises BadRequest."""
    fields: dict[str, str] = {}
    for part in filter(None, query.split("&")):
        name, equals, text = part.partition("=")
        if not equals:
            raise invalid_parameter(_printable_name(name), "the parameter has no value; write name=value")
        if name in fields:
            raise invalid_parameter(_printable_name(name), "the parameter occurs more than once")
        code = "bad-key" if name == "key" else "bad-parameter"
        coded = percent_decode(text.replace("+", " "), _printable_name(name), code)
        bytes_max = CURSOR_BYTES_MAX if name == "cursor" else KEY_BYTES_MAX
        fields[name] = validation.text(_printable_name(name), coded, bytes_max, bytes_min=0, code=code).decode()
    return fields


def _printable_name(name: str) -> str:
    return name if 0 < len(name) <= 64 and name.isprintable() and name.isascii() else "?"


def parse_field[T](name: str, parse: Callable[[str], T], text: str, advice: str = "") -> T:
    """Return `parse(text)`, and convert its ValueError to a BadRequest for the parameter, header or field `name`."""
    try:
        return parse(text)
    except ValueError as error:
        raise invalid_parameter(name, f"{error}; {advice}" if advice else str(error)) from None


def parse_timeout(text: str) -> float:
    """Convert a timeout such as `250ms`, `2s` or `1m` to seconds. Raises BadRequest."""
    return validation.time_ms("timeout", duration_ms("timeout", text, UNITS_MS), 0.001, TIMEOUT_S_MAX) / 1000


def timeout_in_query(query: str) -> float:
    """Return the `timeout` parameter of an unparsed query in seconds, or infinity if it is absent or invalid."""
    found = _TIMEOUT.search(query)
    try:
        return parse_timeout(found[1]) if found else inf
    except BadRequest:
        return inf


def parse_ttl(text: str, *, may_be_never: bool = False) -> int:
    """Convert a TTL such as `250ms`, `30s`, `5m`, `1h` or `7d` to milliseconds. Raises BadRequest."""
    return 0 if may_be_never and text == NEVER else validation.ttl_ms(duration_ms("ttl", text))


def _matching[T](pattern: str, complaint: str, convert: Callable[[str], T], name: str, text: str) -> T:
    """Convert the text of the parameter `name` if it matches the pattern, and raise BadRequest otherwise."""
    if not re.fullmatch(pattern, text):
        raise invalid_parameter(name, f"{text!a:.40} {complaint}")
    return convert(text)


_non_negative_integer = partial(_matching, _NUMBER, "is not a non-negative integer", int)
_change_id = partial(_matching, "[A-Za-z0-9._~-]{1,64}", "is not 1 to 64 letters, digits or characters of -._~", str)


def _version(name: str, text: str) -> int:
    return parse_field(name, parse_version, text.strip('"'))


def _time_ms(name: str, text: str) -> int:
    with suppress(ValueError, OverflowError):
        # An unescaped plus sign has been decoded as a space.
        if (time := datetime.fromisoformat(re.sub(r" (?=\d\d:\d\d$)", "+", text.upper()))).tzinfo is not None:
            return (time - datetime.fromtimestamp(0, UTC)) // timedelta(milliseconds=1)
    raise invalid_parameter(name, f"{text!a:.40} is not a time with a zone, such as 2030-01-31T12:00:00Z")


def _snapshot(name: str, text: str) -> str:
    if text in (NEW_SNAPSHOT, "false") or ListingSnapshot.from_id(text):
        return "" if text == "false" else text
    raise invalid_parameter(name, f"{text!a:.40} is not true, false, or the `snapshot` field of the previous page")


def _depth(name: str, text: str) -> int:
    if (depth := _non_negative_integer(name, text)) > DEPTH_MAX:
        raise invalid_parameter(name, f"{depth} is above the maximum of {DEPTH_MAX}")
    return depth


def _replica_count(name: str, text: str) -> int | str:
    return int(text) if re.fullmatch(_NUMBER, text) else text  # validation.replicas() checks any other text.


_PARSERS: dict[str, Callable[[str, str], Any]] = {
    "text": lambda _, text: text,
    "list": lambda _, text: tuple(text.split(",")),
    "boolean": partial(_matching, "true|false", "is neither true nor false", lambda text: text == "true"),
    # An unescaped plus sign has been decoded as a space.
    "integer": partial(_matching, "[-+ ]?(0|[1-9][0-9]*)", "is not an integer", int),
    "non-negative integer": _non_negative_integer,
    "version": _version,
    "time": _time_ms,
    "key": lambda _, text: validation.key(text.encode()),
    "level": lambda _, text: validation.level(text),
    "replica count": _replica_count,
    "timeout": lambda _, text: parse_timeout(text),
    "ttl": lambda _, text: parse_ttl(text),
    "staleness": lambda name, text: validation.max_staleness_s(duration_ms(name, text)),
    "limit": lambda name, text: validation.limit(_non_negative_integer(name, text)),
    "depth": _depth,
    "snapshot": _snapshot,
    "idempotency": partial(_matching, "required|auto|logged", "is not one of required, auto, logged", str),
    "change id": _change_id,
}
"""For each kind of query parameter, the function that converts and validates it, given its name and decoded text."""
