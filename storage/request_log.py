"""The request log of a key, which lists recent idempotent writes and their results so that retries are recognised.

The log is part of the record, so it is chosen, stored and repaired together with the value. The rules that use it are
in cluster/protocol/writes/retries.py.
"""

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
    """When the client created this request id, in Unix milliseconds by the cluster's clock.

    A later write of the same client never has an earlier time.
    """
    finished_below: int
    """The client has finished all of its writes with a sequence number below this one, and will not retry them."""
    checksum: int = 0
    """A checksum of the operation. If a request id is reused for a different operation, the stored result is not
    returned.
    """


class LoggedRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The id of a recent write to a key, and the result to return if that write is retried."""

    id: RequestId
    result: int | bytes | None
    """The version written by a put, or the encoded result of another operation. None if the outcome is unknown."""


class RequestLog(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The recent idempotent writes to one key and their results, oldest first, by which retries are recognised."""

    entries: tuple[LoggedRequest, ...] = ()
    forgotten_ms: int = 0
    """Writes whose request ids were created up to this time may have been dropped from the key's request log.
    """
    is_partial: bool = False
    """True if this log may be incomplete, because the record was written without reading the previous
    one.
    """


_UNKNOWN = RequestLog(is_partial=True)
_encode = msgspec.msgpack.Encoder().encode


def inherit_requests(log: RequestLog | None, earlier: RequestLog | None) -> RequestLog | None:
    """Return the request log for a new record, given the log `earlier` of the record that it replaces.

    A complete `log` already accounts for all earlier writes. If `log` is partial or missing, the earlier writes are
    added to it. Their results are left out, because it is unknown whether a majority ever accepted the earlier record.
    If nothing is added, `log` itself is returned.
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
    """Return a checksum by which replicas compare a key's request log, or 0 if there is no log."""
    return 0 if log is None else crc32(_encode(log)) + 1
