"""The request log of a key: the recent retry-safe writes that led to its record, and their results.

The log is part of the record, so it is chosen, stored and repaired together with the value. The rules that use it are
in cluster/protocol/retries.py.
"""

from __future__ import annotations

from zlib import crc32

import msgspec
from msgspec.structs import replace


class RequestId(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies one write. Every attempt of that write carries the same id."""

    client: int
    """A random number that the client chose for itself."""
    number: int
    """Counts the client's writes."""
    created_ms: int
    """When the client made the id, in Unix milliseconds by the cluster's clock. It never decreases with `number`."""
    finished_below: int
    """The client will not retry any of its writes with a lower number."""
    checksum: int = 0
    """A checksum of the operation, so that an id that is reused for another operation gets no result."""


class LoggedRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One entry of a request log."""

    id: RequestId
    result: int | bytes | None
    """The version of a put, or the encoded outcome of anything else. None if the write may or may not have happened."""


class RequestLog(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The recent requests of one key, oldest first."""

    entries: tuple[LoggedRequest, ...] = ()
    forgotten_ms: int = 0
    """Requests that were created up to this time may have been dropped from the log."""
    is_partial: bool = False
    """True if the record was proposed without a prepare, so that its proposer did not know the earlier log."""


_UNKNOWN = RequestLog(is_partial=True)
_encode = msgspec.msgpack.Encoder().encode


def inherit_requests(log: RequestLog | None, earlier: RequestLog | None) -> RequestLog | None:
    """Return the log of a record that replaces one with the `earlier` log; `log` itself if that adds nothing.

    A complete log already accounts for all earlier requests. A partial or missing one inherits them without their
    results, because nobody knows whether the earlier record was ever chosen.
    """
    if earlier is None or (log is not None and not log.is_partial):
        return log
    own = log or _UNKNOWN
    forgotten_ms = max(own.forgotten_ms, earlier.forgotten_ms)
    known = {(entry.id.client, entry.id.number) for entry in own.entries}
    finished = {entry.id.client: entry.id.finished_below for entry in own.entries}
    missing = tuple(
        LoggedRequest(request, None)
        for request in (entry.id for entry in earlier.entries)
        if request.created_ms > forgotten_ms
        and request.number >= finished.get(request.client, 0)
        and (request.client, request.number) not in known
    )
    if not missing and forgotten_ms == own.forgotten_ms:
        return log
    return replace(own, entries=missing + own.entries, forgotten_ms=forgotten_ms)


def request_log_digest(log: RequestLog | None) -> int:
    """Return a number by which replicas compare their logs of one record; 0 if there is no log."""
    return 0 if log is None else crc32(_encode(log)) + 1
