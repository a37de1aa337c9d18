"""Makes strong writes safe to retry, by committing each write and its result in the same record.

The idea comes from RIFL (Lee et al., "Implementing Linearizability at Large Scale and Low Latency", 2015). Every
attempt of a write carries the same RequestId, and the key's record has a request log. All attempts follow the same
rule, so even a proxy may repeat one:

    the key's log has the id and a result      return that result
    the log has the id for another operation   refuse the request, and change nothing
    the log may have lost the id               report an unknown outcome, and change nothing
    otherwise                                  apply the write, and add its id and result to the log

A refusal is logged like a success, because a delayed attempt could otherwise be applied after the client was told that
the write failed. A put that skips the prepare cannot read the log; coordination/writing/unprepared.py makes that safe.
"""

from enum import Enum

from msgspec import msgpack
from msgspec.structs import replace

from kvstore.cluster.model.changes import PutChange
from kvstore.cluster.model.operations import AtomicOperation, InvalidValue, OperationResult
from kvstore.cluster.model.requests import ConditionKind, Conflict, Unknown, WriteOk
from kvstore.storage.ballot import NONE, unix_ms_of
from kvstore.storage.record import Record
from kvstore.storage.request_log import LoggedRequest, RequestId, RequestLog

RETENTION_MS = 600_000
"""How long a key remembers a request id for detecting retries, as long as it remembers at most LONG_LOG of them."""
LONG_LOG = 16
"""A key that remembers more request ids than this keeps them only for the shorter time LONG_LOG_RETENTION_MS."""
LONG_LOG_RETENTION_MS = 20_000
"""How long a busy key remembers a request id for detecting retries. All remembered ids are sent with every write of the
key, so they are kept only for as long as a failover can take.
"""
ENTRIES_MAX = 2_048
"""The most request ids that one key remembers for detecting retries: twice the length limit of its write queue."""
UNPREPARED_RETENTION_MS = 60_000
"""A put that skips the Paxos prepare phase makes the key forget request ids that are older than this. Replicas then
have fewer ids to carry over from the previous record.
"""

LoggedResult = WriteOk | OperationResult | Conflict | InvalidValue
_encode = msgpack.Encoder().encode
_decode = msgpack.Decoder(OperationResult | Conflict | InvalidValue).decode


class RequestStatus(Enum):
    """What is known about a request whose result is not in the key's request log."""

    NEW = "new"
    """The request has certainly not been applied."""
    UNKNOWN = "unknown"
    """The request may have been applied, but its result is not stored with the key."""
    REUSED = "reused"
    """The request id was already used for a different operation on the key."""


def look_up(base: Record | None, request_id: RequestId, watermark: int = NONE) -> int | bytes | RequestStatus:
    """Return the stored result of an earlier attempt of a request, or a RequestStatus if the key has no such result.

    Tombstones up to the ballot `watermark` may have been purged together with their results, so the status of a request
    that old is unknown.
    """
    status = (
        RequestStatus.UNKNOWN if watermark and request_id.created_ms <= unix_ms_of(watermark) else RequestStatus.NEW
    )
    if base is None or (log := base.requests) is None:
        return status
    for entry in log.entries:
        logged = entry.id
        if logged.client == request_id.client:
            if logged.number == request_id.number:
                if logged != request_id:
                    return RequestStatus.REUSED
                return RequestStatus.UNKNOWN if entry.result is None else entry.result
            if logged.finished_below > request_id.number:
                status = RequestStatus.UNKNOWN
    return RequestStatus.UNKNOWN if is_forgotten(log, request_id) else status


def is_forgotten(log: RequestLog, request_id: RequestId) -> bool:
    """Return True if the request is so old that the key's request log may have dropped it."""
    return request_id.created_ms <= log.forgotten_ms


def logged_outcome(record: Record | None, request: RequestId | None, replicas: tuple[str, ...]) -> LoggedResult | None:
    """Return the outcome that a committed record stores for a request id, or None if there is no id or outcome.

    `replicas` are the names of the replicas that committed the record.
    """
    if request is None or isinstance(result := look_up(record, request), RequestStatus):
        return None
    if isinstance(result, int):
        return WriteOk(result, len(replicas), replicas)
    outcome: OperationResult | Conflict | InvalidValue = _decode(result)
    if isinstance(outcome, Conflict):
        return replace(outcome, acks=len(replicas), replicas=replicas)
    return replace(outcome, replicas=replicas)


def with_request_log(change: object, base: Record | None, record: Record) -> Record:
    """Return the new `record` with the request log copied from `base`, plus this write's id if it has one."""
    log = base.requests if base is not None else None
    if type(change) is PutChange and change.request_id is not None:
        log = _appended(log, change.request_id, record.version)
    elif type(change) is AtomicOperation and change.request_id is not None:
        log = _appended(log, change.request_id, _encode(change.outcome(base, record.version, ())))
    elif log is not None:
        log = _pruned(log.entries, log.forgotten_ms, unix_ms_of(record.ballot) - RETENTION_MS)
    return record if log is record.requests else replace(record, requests=log)


def with_logged_refusal(change: PutChange | AtomicOperation, base: Record) -> Record:
    """Return `base` with a note that this write was refused, so that a retry of the write is refused in the same way.

    Return `base` unchanged if a delayed attempt of the write could never be applied anyway.
    """
    assert change.request_id is not None
    if change.condition.kind == ConditionKind.IF_VERSION and base.version > change.condition.version:
        return base  # Versions only grow.
    refusal = change.conflict(base, ()) if isinstance(change, PutChange) else change.outcome(base, NONE, ())
    return replace(base, requests=_appended(base.requests, change.request_id, _encode(refusal)))


def unprepared_record(request_id: RequestId, record: Record) -> Record:
    """Return the record for a put that skips the Paxos prepare phase and so cannot read the key's earlier request ids.

    The record lists only this put's request id, and marks that list as incomplete.
    """
    entries = (LoggedRequest(request_id, record.version),)
    return replace(
        record, requests=RequestLog(entries, request_id.created_ms - UNPREPARED_RETENTION_MS, is_partial=True)
    )


def outcome_of_retry(outcome: object, needed: int) -> object:
    """Return the outcome to report after a retry. A failure becomes Unknown, as the first attempt may have applied."""
    return outcome if isinstance(outcome, LoggedResult | Unknown) else Unknown(needed, 0, (), None)


def _appended(log: RequestLog | None, request_id: RequestId, result: int | bytes) -> RequestLog:
    new = LoggedRequest(request_id, result)
    if log is None:
        return RequestLog((new,))
    client = request_id.client
    finished_below = request_id.finished_below
    entries = log.entries
    if finished_below:  # A UUID finishes no other request, and a hot key has a long log of them.
        entries = tuple([entry for entry in entries if entry.id.number >= finished_below or entry.id.client != client])
    entries += (new,)
    retention_ms = LONG_LOG_RETENTION_MS if len(entries) > LONG_LOG else RETENTION_MS
    return _pruned(entries, log.forgotten_ms, request_id.created_ms - retention_ms)


def _pruned(entries: tuple[LoggedRequest, ...], forgotten_ms: int, until_ms: int) -> RequestLog:
    """Return a request log without its oldest entries: those created up to `until_ms` or beyond ENTRIES_MAX."""
    first = 0
    while first < len(entries) and (len(entries) - first > ENTRIES_MAX or entries[first].id.created_ms <= until_ms):
        forgotten_ms = max(forgotten_ms, entries[first].id.created_ms)
        first += 1
    return RequestLog(entries[first:], forgotten_ms)
