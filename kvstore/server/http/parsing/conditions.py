"""Parses the conditional headers of RFC 9110 (section 13), and the headers KV-Fence and KV-Turn.

The condition of a write is never ignored, because that could overwrite another client's data. The cluster can check two
things atomically with a write: one exact version, or whether the key exists. Any other condition, such as several
ETags, is evaluated against the key's current version, and the write is then made conditional on that version.

No condition is evaluated by date, because a version does not tell when its value was written.
"""

import re
from collections.abc import Iterator

from aiohttp import hdrs
from msgspec import Struct
from multidict import istr

from kvstore.api.rules import validation
from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ALWAYS, IF_ABSENT, Condition, ConditionKind, FencingToken
from kvstore.errors import BadFence
from kvstore.server.http.parsing.key_path import percent_decode
from kvstore.server.http.request_types import Headers
from kvstore.storage.ballot import NONE, parse_version

KV_FENCE = istr("KV-Fence")
IDEMPOTENCY_KEY = istr("Idempotency-Key")
KV_TURN = istr("KV-Turn")

_ELEMENT = r'[ \t]*(?:(W/)?"([^"]*)"[ \t]*)?'
"""Matches one element of a list of ETags. The element may be empty, and may contain commas inside its quotes."""
_TAG = re.compile(rf"{_ELEMENT}(?:,|\Z)")

_TICKET = re.compile(r"[0-9]{1,18}", re.ASCII)
_FENCE = re.compile(r"((?:[A-Za-z0-9._~!$&'()*+/:@-]|%[0-9A-Fa-f]{2})+)=([1-9][0-9]{0,18})")
"""Matches `<lock>=<number>`. The lock name may use the URL path characters of RFC 3986, except list separators."""

IF_EXISTS = Condition(ConditionKind.IF_EXISTS)
NEVER = Condition(ConditionKind.IF_VERSION, NONE)
"""A write condition that always fails, because no value has this version. The failure reports the current version."""

ETags = frozenset[int] | str
"""The versions in a list of ETags, or the string `*`."""


class Preconditions(Struct, frozen=True, gc=False):
    """The conditional headers of a request, in the evaluation order of RFC 9110, section 13.2.2.

    The methods take the key's current version, which is None if the key has no value.
    """

    match: ETags | None
    none_match: ETags | None

    def is_met(self, version: int | None) -> bool:
        """Return whether the version satisfies If-Match."""
        return self.match is None or _matches(self.match, version)

    def client_has_version(self, version: int | None) -> bool:
        """Return whether If-None-Match shows that the client already has this version."""
        return self.none_match is not None and _matches(self.none_match, version)

    def condition_for(self, version: int | None) -> Condition:
        """Return a condition on exactly this version if it satisfies the headers, and otherwise NEVER."""
        if not self.is_met(version) or self.client_has_version(version):
            return NEVER
        return IF_ABSENT if version is None else Condition(ConditionKind.IF_VERSION, version)

    def as_write_condition(self) -> Condition | None:
        """Return the equivalent condition that the cluster can check atomically, or None if there is none."""
        match = self.match
        none_match = self.none_match
        if match is None:
            return IF_ABSENT if none_match == "*" else None
        if none_match is not None or len(match) > 1:
            return None
        return IF_EXISTS if isinstance(match, str) else Condition(ConditionKind.IF_VERSION, next(iter(match), NONE))


def parse_preconditions(headers: Headers) -> Preconditions | None:
    """Parse the conditional headers of a request. Return None if it has none. Raises BadRequest."""
    match = _versions(headers, hdrs.IF_MATCH)
    none_match = _versions(headers, hdrs.IF_NONE_MATCH)
    return None if match is None and none_match is None else Preconditions(match, none_match)


def reject_date_conditions(method: str, headers: Headers) -> None:
    """Raise BadRequest if a request depends on a date. An ETag condition overrides the corresponding date.

    A read may have If-Modified-Since, which is ignored, because the full response is always correct.
    """
    if hdrs.IF_UNMODIFIED_SINCE in headers and hdrs.IF_MATCH not in headers:
        name, replacement = hdrs.IF_UNMODIFIED_SINCE, hdrs.IF_MATCH
    elif hdrs.IF_MODIFIED_SINCE in headers and hdrs.IF_NONE_MATCH not in headers and method not in ("GET", "HEAD"):
        name, replacement = hdrs.IF_MODIFIED_SINCE, hdrs.IF_NONE_MATCH
    else:
        return
    raise invalid_parameter(name, f"a date cannot identify a version, so nothing was done; use {replacement}")


def write_condition(headers: Headers, level: Level) -> tuple[Condition, Preconditions | None]:
    """Convert the conditional headers of a PUT or DELETE to a write condition. Raises BadRequest.

    If the cluster cannot check the headers atomically, return the always-failing condition NEVER together with the
    parsed headers.
    """
    preconditions = parse_preconditions(headers)
    if preconditions is None:
        return ALWAYS, None
    exact = preconditions.as_write_condition()
    if exact is None:
        return validation.condition(NEVER, level), preconditions
    return validation.condition(exact, level), None


def parse_if_match(text: str) -> Condition:
    """Parse an `if_match` value: one version, with or without ETag quotes, or `*`. Raises ValueError."""
    if text == "*":
        return IF_EXISTS
    if text.startswith("W/"):
        parse_version(text[2:].strip('"'))
        return NEVER
    return Condition(ConditionKind.IF_VERSION, parse_version(text[1:-1] if text[:1] == text[-1:] == '"' else text))


def fence_from_headers(headers: Headers, level: Level, *, is_read: bool) -> FencingToken | None:
    """Return the fencing token in the KV-Fence header, or None if there is none. Raises BadFence or NeedsStrong."""
    if KV_FENCE not in headers:
        return None
    found = headers.getall(KV_FENCE)
    verb = _verb(is_read)
    if len(found) > 1:
        raise BadFence(f"Invalid fencing token: the {KV_FENCE} header occurs more than once. Nothing was {verb}.")
    return parse_fence(found[0], level, is_read=is_read)


def parse_fence(text: str, level: Level, *, is_read: bool) -> FencingToken:
    """Parse a fencing token of the form `<percent-encoded lock name>=<number>`. Raises BadFence or NeedsStrong."""
    parts = _FENCE.fullmatch(text)
    verb = _verb(is_read)
    if parts is None:
        reason = f"{text!a:.80} does not have the form LOCK=NUMBER, with the lock's name percent-encoded"
        raise BadFence(f"Invalid fencing token: {reason}. Nothing was {verb}.")
    return validation.fence(percent_decode(parts[1], "fence"), int(parts[2]), level, verb)


def queue_ticket_from_headers(headers: Headers) -> int | None:
    """Return the client's place in the queue of competing conditional writes, from the KV-Turn header.

    A client gets this ticket with a 412 response and sends it with its retry. It sends 0 with a first attempt. Returns
    None if there is no such header, and raises BadRequest if the header is invalid.
    """
    text = headers.get(KV_TURN)
    if text is None:
        return None
    if not _TICKET.fullmatch(text):
        raise invalid_parameter(KV_TURN, f"{text!a:.40} is not the `turn` value from an earlier 412 response")
    return int(text)


def _versions(headers: Headers, name: str) -> ETags | None:
    if name not in headers:
        return None
    text = ",".join(headers.getall(name))
    return "*" if text.strip() == "*" else frozenset(_parse_etags(name, text))


def _parse_etags(name: str, text: str) -> Iterator[int]:
    """Yield the versions in a list of ETags. Raises BadRequest if the list is malformed.

    ETags that are not kvstore versions are skipped, and so are weak ETags in If-Match, because they can never match.
    """
    position = 0
    while position < len(text):
        tag = _TAG.match(text, position)
        if tag is None:
            rest = text[position:].strip()
            raise invalid_parameter(
                name, f"{rest!a:.40} is not an ETag; put ETags in double quotes and separate them with commas"
            )
        position = tag.end()
        if tag[2] and not (tag[1] and name == hdrs.IF_MATCH):
            try:
                yield parse_version(tag[2])
            except ValueError:
                continue


def _matches(etags: ETags, version: int | None) -> bool:
    return version is not None and (isinstance(etags, str) or version in etags)


def _verb(is_read: bool) -> str:
    return "read" if is_read else "written"
