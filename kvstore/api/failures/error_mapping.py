"""Converts the outcome of a failed operation into the error that users see, and formats times for responses.

The HTTP server and the file and engine backends share this module, so that they all report a failure in the same words.
"""

import math
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import assert_never

from kvstore import errors
from kvstore.api.parsers.durations import seconds_until
from kvstore.api.rules.size_limits import too_large_error
from kvstore.cluster.model.operations import AtomicOperation, InvalidValue
from kvstore.cluster.model.requests import (
    ALWAYS,
    FENCES_MAX,
    Condition,
    ConditionKind,
    Conflict,
    InvalidFence,
    OverQuota,
)
from kvstore.errors import QuotaExceeded
from kvstore.storage.ballot import version_text
from kvstore.storage.live_row import LiveRow
from kvstore.storage.record import Record


def lock_lost_error() -> errors.LockLost:
    """Return the error for an attempt to renew or release a lock with a lock token that does not hold the lock."""
    return errors.LockLost(
        "Lock lost: this token does not hold the lock. The lock was released, was broken by an operator, was taken "
        "over after its lease expired, or never had this token. Nothing was changed. "
        "Stop the work that the lock protects, and acquire it again."
    )


def lock_held_error(owner: str | None, permits_held: int, permits: int, retry_after_s: float) -> errors.LockHeld:
    """Return the error for a lock that could not be acquired.

    `owner` is a current holder, or None if the lock is free but reserved for earlier waiters. A lock can allow several
    holders at once, like a semaphore. `permits_held` is that limit as the current holders set it, and `permits` is the
    limit in this request.
    """
    if permits_held != permits:
        held, requested = (f"{count} permit{'' if count == 1 else 's'}" for count in (permits_held, permits))
        problem = f"Lock held with {held}, but this request specifies {requested}"
    else:
        problem = "Lock held by another client" if owner else "Lock reserved for clients that started waiting earlier"
    retry_after = max(1, math.ceil(retry_after_s))
    detail = f"{problem}. The lock was not acquired."
    return errors.LockHeld(detail, holder=owner, permits=permits_held, retry_after=retry_after)


def conflict_error(outcome: Conflict | InvalidFence, verb: str, condition: Condition = ALWAYS) -> errors.NotApplied:
    """Return the error for a request whose condition or fencing token was rejected.

    `verb` is "read" or "written", and completes the sentence "Nothing was ..." in the message.
    """
    if isinstance(outcome, InvalidFence) and outcome.is_before_restore:
        detail = (
            f"Stale fencing token: it was issued before the cluster was restored from a backup. Nothing was {verb}. "
            "Acquire the lock again."
        )
        return errors.Fenced(detail, version=None, fence=outcome.highest)
    if isinstance(outcome, InvalidFence) and outcome.is_stale:
        detail = (
            f"Stale fencing token: it is more than a day old, and its holder has lost the lock. Nothing was {verb}. "
            "Stop the work that you began under the old token, and acquire the lock again."
        )
        return errors.Fenced(detail, version=None, fence=max(outcome.highest, outcome.lowest_usable))
    if isinstance(outcome, InvalidFence):
        highest = outcome.highest
        problem = (
            f"has never issued this token (its latest is {highest})"
            if highest
            else "has never been acquired, or not for a day"
        )
        detail = (
            f"Invalid fencing token: the lock {problem}. Nothing was {verb}. "
            "Use the fencing token that you received when you acquired the lock."
        )
        return errors.BadFence(detail, fence=highest)
    version = None if outcome.version is None else version_text(outcome.version)
    if outcome.fence is not None:
        detail = (
            f"Stale fencing token: this key accepts no token of the lock below {outcome.fence}, because a later "
            "holder has used the key, or because the token is over a day old and no longer held. "
            f"Nothing was {verb}. Stop the work that you began under the old token, and acquire the lock again."
        )
        return errors.Fenced(detail, version=version, fence=outcome.fence)
    if outcome.too_many_fences:
        detail = (
            f"Too many locks for one key: the key already stores the fencing tokens of {FENCES_MAX} locks. "
            f"Nothing was {verb}. Protect each key with one lock, or with a few locks whose names do not change."
        )
        return errors.BadFence(detail, limit=FENCES_MAX)
    if condition.kind == ConditionKind.IF_ABSENT:
        return errors.Exists(f"Key already exists, with version {version}. Nothing was {verb}.", version=version)
    state = "does not exist" if version is None else f"has version {version} now"
    detail = f"Version mismatch: the key {state}. Nothing was {verb}. Read the key again before you retry."
    return errors.VersionMismatch(detail, version=version)


def outcome_verb(operations: Iterable[AtomicOperation]) -> str:
    """Return "written" or "read", to complete "Nothing was ..." in an error about a transaction of these operations."""
    return "written" if any(operation.writes for operation in operations) else "read"


def operation_error(
    operation: AtomicOperation, reason: Conflict | InvalidValue, verb: str = "written"
) -> errors.NotApplied:
    """Return the error for an atomic operation that failed, either on its own or within a transaction."""
    if isinstance(reason, Conflict):
        return conflict_error(reason, verb, operation.condition)
    version = None if reason.version is None else version_text(reason.version)
    match reason.reason:
        case "not-found":
            return errors.NotFound(
                "Not found: cannot set a TTL, because the key does not exist. Nothing was written.", version=None
            )
        case "value-mismatch" if reason.number:
            detail = (
                f"Not an object: cannot patch the key's value, because {reason.number}. Nothing was written. "
                "Overwrite the key with a JSON object, or delete it."
            )
            return errors.NotAnObject(detail, version=version)
        case "value-mismatch":
            detail = (
                f"Value mismatch: the key has a different value than expected, or does not exist. Nothing was {verb}. "
                "Read the key again before you retry."
            )
            return errors.ValueMismatch(detail, version=version)
        case "not-a-number":
            detail = (
                "Not a number: cannot increment the key, because its value is not a decimal integer. Nothing was "
                "written. Overwrite the key with an integer, or delete it."
            )
            return errors.NotANumber(detail, version=version)
        case "out-of-range":
            detail = (
                "Out of range: the increment would take the counter beyond its minimum or maximum. "
                f"Nothing was written, and the counter stays at {reason.number}."
            )
            return errors.OutOfRange(detail, version=version, value=int(reason.number or 0))
        case "too-large":
            return too_large_error(operation, reason)
    assert_never(reason.reason)


def expires_in_s(record: Record | LiveRow, now_ms: int) -> float | None:
    """Return the seconds until a value expires, rounded down to tenths, or None if the value has no TTL."""
    return seconds_until(record.expires_at_ms, now_ms)


def rfc3339(unix_ms: int) -> str:
    """Format a Unix time in milliseconds as an RFC 3339 timestamp in UTC."""
    seconds, ms = divmod(unix_ms, 1_000)
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}.{ms:03}Z"


def quota_error(excess: OverQuota) -> QuotaExceeded:
    prefix = excess.prefix.decode()
    history = "" if excess.unit == "keys" else " A deleted value still counts while it is in the history."
    detail = (
        f"Quota exceeded: the prefix {prefix!r} uses {excess.usage:,} of {excess.limit:,} {excess.unit}, and the write "
        f"needs {excess.growth:,} more. Nothing was written. Raise the quota with `kvstore policy update`, or delete "
        f"keys that you no longer need.{history}"
    )
    return QuotaExceeded(detail, prefix=prefix, unit=excess.unit, usage=excess.usage, limit=excess.limit)
