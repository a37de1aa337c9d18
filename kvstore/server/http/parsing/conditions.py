"""Conditional requests as RFC 9110 (section 13) has them, and fences.

What a write asks for is never ignored, for a condition that is ignored loses somebody's data. The store checks one
version, or whether there is a value, in one step with the write; whatever else a request may ask for (several tags, a
date) is asked of the version that is found, and the write then goes over exactly that one.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import lru_cache

from aiohttp import hdrs
from multidict import istr

from kvstore.api import validation
from kvstore.api.validation import invalid_parameter
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ALWAYS, Condition, ConditionKind, Conflict, FencingToken, WriteOutcome
from kvstore.errors import BadFence
from kvstore.server.http.parsing.key_path import percent_decode
from kvstore.server.http.request_types import Headers
from kvstore.storage.ballot import NONE, parse_version, unix_ms_of

KV_FENCE = istr("KV-Fence")
IDEMPOTENCY_KEY = istr("Idempotency-Key")
KV_TURN = istr("KV-Turn")

_ELEMENT = r'[ \t]*(?:(W/)?"([^"]*)"[ \t]*)?'
"""One of a list of ETags, which may be empty; there may be commas within its quotes."""
_TAG = re.compile(rf"{_ELEMENT}(?:,|\Z)")
_DATES = ("%a, %d %b %Y %H:%M:%S GMT", "%A, %d-%b-%y %H:%M:%S GMT", "%a %b %d %H:%M:%S %Y")
"""The three forms of RFC 9110, section 5.6.7."""

_TURN = re.compile(r"[0-9]{1,18}", re.ASCII)
_FENCE = re.compile(r"((?:[A-Za-z0-9._~!$&'()*+/:@-]|%[0-9A-Fa-f]{2})+)=([1-9][0-9]{0,18})")
"""A lock's name in what a path segment may hold, but for what parts a list (RFC 3986), and a number."""

IF_EXISTS = Condition(ConditionKind.IF_EXISTS)
IF_ABSENT = Condition(ConditionKind.IF_ABSENT)
NEVER = Condition(ConditionKind.IF_VERSION, NONE)
"""No value has that version: a write on it is refused, and told the one that there is."""

ETags = frozenset[int] | str
"""The versions that a list of ETags names, or `*`."""


@dataclass(frozen=True, slots=True)
class Preconditions:
    """What a request asks of the version that its key has (None: no value), in the order of section 13.2.2."""

    match: ETags | None
    unmodified_since_s: int | None
    """In Unix seconds; None, too, where If-Match goes before it."""
    none_match: ETags | None
    modified_since_s: int | None
    """Likewise, where If-None-Match does."""

    def is_met(self, version: int | None) -> bool:
        """Whether If-Match holds, or else If-Unmodified-Since."""
        if self.match is not None:
            return _matches(self.match, version)
        return self.unmodified_since_s is None or version is None or modified_s(version) <= self.unmodified_since_s

    def client_has_version(self, version: int | None) -> bool:
        """Whether If-None-Match names it, or else has not changed by If-Modified-Since: the client has it already."""
        if self.none_match is not None:
            return _matches(self.none_match, version)
        return (
            self.modified_since_s is not None and version is not None and modified_s(version) <= self.modified_since_s
        )

    def as_write_condition(self) -> Condition | None:
        """The same for the store to check, of a write; None where it has no word for it."""
        match = self.match
        none_match = self.none_match
        if match is None:
            return IF_ABSENT if none_match == "*" and self.unmodified_since_s is None else None
        if none_match is not None or len(match) > 1:
            return None
        return IF_EXISTS if isinstance(match, str) else Condition(ConditionKind.IF_VERSION, next(iter(match), NONE))


def parse_preconditions(headers: Headers, *, is_read: bool) -> Preconditions | None:
    """Those of a request, None when it has none. Raises BadRequest."""
    match = _versions(headers, hdrs.IF_MATCH)
    none_match = _versions(headers, hdrs.IF_NONE_MATCH)
    unmodified_s = _date(headers, hdrs.IF_UNMODIFIED_SINCE) if match is None else None
    modified_s = _date(headers, hdrs.IF_MODIFIED_SINCE) if is_read and none_match is None else None
    if match is None and none_match is None and unmodified_s is None and modified_s is None:
        return None
    return Preconditions(match, unmodified_s, none_match, modified_s)


def write_condition(headers: Headers, level: Level) -> tuple[Condition, Preconditions | None]:
    """The condition of a PUT or DELETE, and what narrowed() needs where the store can't check it. Raises BadRequest."""
    if hdrs.CONTENT_RANGE in headers:
        raise invalid_parameter(hdrs.CONTENT_RANGE, "a value is written whole; nothing was written")
    asked = parse_preconditions(headers, is_read=False)
    if asked is None:
        return ALWAYS, None
    exact = asked.as_write_condition()
    return (validation.condition(NEVER, level), asked) if exact is None else (validation.condition(exact, level), None)


def retry_condition(asked: Preconditions, outcome: WriteOutcome) -> Condition | None:
    """What a refused write is to be tried on once more: the version that was found, if it is one of those asked for.

    Who comes between the two has changed the key, so that the second refusal is right.
    """
    if not isinstance(outcome, Conflict) or outcome.fence is not None:
        return None
    version = outcome.version
    if not asked.is_met(version) or asked.client_has_version(version):
        return None
    return IF_ABSENT if version is None else Condition(ConditionKind.IF_VERSION, version)


def modified_s(version: int) -> int:
    """When the version was written, in the seconds that HTTP counts in."""
    return unix_ms_of(version) // 1000


def parse_if_match(text: str) -> Condition:
    """One version, with or without the quotes of an ETag, or `*`. Raises ValueError."""
    if text == "*":
        return IF_EXISTS
    if text.startswith("W/"):
        parse_version(text[2:].strip('"'))
        return NEVER
    return Condition(ConditionKind.IF_VERSION, parse_version(text[1:-1] if text[:1] == text[-1:] == '"' else text))


def fence_from_headers(headers: Headers, level: Level, *, is_read: bool) -> FencingToken | None:
    """The fence of a request for one key, None when it has none. Raises BadFence or NeedsStrong."""
    if KV_FENCE not in headers:
        return None
    found = headers.getall(KV_FENCE)
    done = _done(is_read)
    if len(found) > 1:
        raise BadFence(f"Header {KV_FENCE}: a request bears one fence, not several headers of it. Nothing was {done}.")
    return parse_fence(found[0], level, is_read=is_read)


def parse_fence(text: str, level: Level, *, is_read: bool) -> FencingToken:
    """`<lock>=<fence>`, the lock's name percent-encoded. Raises BadFence or NeedsStrong."""
    parts = _FENCE.fullmatch(text)
    done = _done(is_read)
    if parts is None:
        why = f"{text!a:.80} is no <lock>=<fence>, with the lock's name percent-encoded"
        raise BadFence(f"The fence can't be used: {why}. Nothing was {done}.")
    return validation.fence(percent_decode(parts[1], "fence"), int(parts[2]), level, done)


def queue_ticket_from_headers(headers: Headers) -> int | None:
    """What a 412 gave the client for its next try, 0 for its first; None where it does not say. Raises BadRequest."""
    text = headers.get(KV_TURN)
    if text is None:
        return None
    if not _TURN.fullmatch(text):
        raise invalid_parameter(KV_TURN, f"{text!a:.40} is not what an answer gave")
    return int(text)


def reject_fence(headers: Headers) -> None:
    """For what bears none: ignored, it would let a paused holder believe that it is checked. Raises BadRequest."""
    if KV_FENCE in headers:
        raise BadFence(
            f"Header {KV_FENCE} is for requests for one key; in a batch the fence stands in its operation, and a "
            "listing has none."
        )


def reject_conditions(headers: Headers) -> None:
    """For a write of several keys, which would go through whatever they say. Raises BadRequest."""
    for name in (hdrs.IF_MATCH, hdrs.IF_NONE_MATCH, hdrs.IF_UNMODIFIED_SINCE):
        if name in headers:
            raise invalid_parameter(name, "it is for one key, and nothing was written; a transaction has `compare`")


def _versions(headers: Headers, name: str) -> ETags | None:
    if name not in headers:
        return None
    text = ",".join(headers.getall(name))
    return "*" if text.strip() == "*" else frozenset(_listed(name, text))


def _listed(name: str, text: str) -> Iterator[int]:
    """The versions in a list of ETags. Those of something else match nothing here, and weak ones no If-Match. Raises
    BadRequest."""
    place = 0
    while place < len(text):
        tag = _TAG.match(text, place)
        if tag is None:
            shown = text[place:].strip()
            raise invalid_parameter(name, f"{shown!a:.40} is no ETag; ETags stand in double quotes, joined by commas")
        place = tag.end()
        if tag[2] and not (tag[1] and name == hdrs.IF_MATCH):
            with suppress(ValueError):
                yield parse_version(tag[2])


def _matches(wanted: ETags, version: int | None) -> bool:
    return version is not None and (isinstance(wanted, str) or version in wanted)


def _date(headers: Headers, name: str) -> int | None:
    """In Unix seconds; None where there is none, or nothing that can be read, which HTTP has ignored."""
    return parse_date(headers[name]) if name in headers else None


@lru_cache(1_024)
def parse_date(text: str) -> int | None:
    """A date as HTTP writes it, in Unix seconds; None where it is none."""
    for form in _DATES:
        with suppress(ValueError):
            return int(datetime.strptime(text, form).replace(tzinfo=UTC).timestamp())
    return None


def _done(is_read: bool) -> str:
    return "read" if is_read else "written"
