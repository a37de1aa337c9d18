"""The request log of a key, which lists recent idempotent writes and their results so that retries are recognised.

The log is part of the record, so it is chosen, stored and repaired together with the value. The rules that use it are
in cluster/protocol/retries.py.
"""

from __future__ import annotations

from zlib import crc32

import msgspec
from msgspec.structs import replace


class RequestId(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The unique id of one write. Every retry of the write carries the same id."""

    client: int
    """A random number that identifies the client that sent the write."""
    number: int
    """The sequence number of this write among the client's writes."""
    created_ms: int
    """When the client made the id, in Unix milliseconds by the cluster's clock. It never decreases with `number`."""
    finished_below: int
    """The client will not retry any of its writes with a lower number."""
    checksum: int = 0
    """A checksum of the operation, so that an id that is reused for another operation gets no result."""


class LoggedRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An entry of a key's request log: the id of a write and the result to return if the write is retried."""

    id: RequestId
    result: int | bytes | None
    """The version written by a put, or the encoded result of another operation. None if the outcome is unknown."""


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
    """Return the request log for a record that replaces a record whose log is `earlier`.

    A complete log already accounts for all earlier requests. A partial or missing log inherits them without their
    results, because it is unknown whether the earlier record was ever chosen. If nothing is inherited, `log` itself is
    returned.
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
    """Return a checksum by which replicas compare their request logs for a key, or 0 if there is no log."""
    return 0 if log is None else crc32(_encode(log)) + 1
