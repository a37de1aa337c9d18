"""What became of a request, in the words in which it is told over HTTP and over a file alike."""

from __future__ import annotations

import math
from collections.abc import Iterable
from datetime import UTC, datetime

from kvstore import errors
from kvstore.api.size_limits import too_large_error
from kvstore.cluster.model.operations import AtomicOperation, InvalidValue
from kvstore.cluster.model.requests import ALWAYS, FENCES_MAX, Condition, ConditionKind, Conflict, InvalidFence
from kvstore.storage.ballot import version_text
from kvstore.storage.record import Record


def lock_lost_error() -> errors.LockLost:
    """Of a token that holds nothing."""
    return errors.LockLost(
        "This token holds nothing here: it never did, was released, or its lease ran out and was taken over. "
        "Nothing was changed; stop what the lock protects, and acquire it anew."
    )


def lock_held_error(owner: str | None, permits_held: int, permits: int, retry_after_s: float) -> errors.LockHeld:
    """Others hold what was asked for, with so many permits."""
    if permits_held != permits:
        held, asked = (f"{count} permit{'' if count == 1 else 's'}" for count in (permits_held, permits))
        detail = f"It is held with {held}, and this asks for {asked}"
    else:
        detail = "Others hold it" if owner else "Others have waited for it before this, and have the turn"
    again_s = max(1, math.ceil(retry_after_s))
    return errors.LockHeld(f"{detail}; nothing was granted.", holder=owner, permits=permits_held, retry_after=again_s)


def conflict_error(outcome: Conflict | InvalidFence, verb: str, condition: Condition = ALWAYS) -> errors.NotApplied:
    """Of a write, or a read under a fence. done: what was not, `read` or `written`."""
    if isinstance(outcome, InvalidFence) and outcome.is_before_restore:
        detail = f"The fence is from before the cluster was restored; nothing was {verb}. Take the lock anew."
        return errors.Fenced(detail, version=None, fence=outcome.highest)
    if isinstance(outcome, InvalidFence):
        highest = outcome.highest
        granted = f"has never granted it; its last was {highest}" if highest else "has never granted one"
        detail = f"The lock {granted}; nothing was {verb}. Give the fence that came with the lock, as it came."
        return errors.BadFence(detail, fence=highest)
    version = None if outcome.version is None else version_text(outcome.version)
    if outcome.fence is not None:
        detail = (
            f"The key has seen the higher fence {outcome.fence} of this lock, so somebody has held it since; nothing "
            f"was {verb}. Give up what was done under the old one, and take the lock anew."
        )
        return errors.Fenced(detail, version=version, fence=outcome.fence)
    if outcome.too_many_fences:
        detail = (
            f"The key bears the fences of {FENCES_MAX} locks already, and takes none of another; nothing was {verb}. "
            "Guard a key with one lock, or a few that keep their names."
        )
        return errors.BadFence(detail, limit=FENCES_MAX)
    if condition.kind == ConditionKind.IF_ABSENT:
        return errors.Exists(f"The key has a value already, version {version}; nothing was {verb}.", version=version)
    found = "has no value" if version is None else f"has version {version} now"
    detail = f"The key {found}; nothing was {verb}. Read it, decide anew, and name that version."
    return errors.VersionMismatch(detail, version=version)


def outcome_verb(operations: Iterable[AtomicOperation]) -> str:
    """Return the verb for "nothing was ..." in an error about a transaction of these edits."""
    return "written" if any(operation.writes for operation in operations) else "read"


def operation_error(
    operation: AtomicOperation, reason: Conflict | InvalidValue, verb: str = "written"
) -> errors.NotApplied:
    """Of an edit, alone or in a transaction."""
    if isinstance(reason, Conflict):
        return conflict_error(reason, verb, operation.condition)
    version = None if reason.version is None else version_text(reason.version)
    match reason.reason:
        case "not-found":
            return errors.NotFound("The key has no value that could live longer; nothing was written.", version=None)
        case "value-mismatch":
            detail = f"The key has another value, or none; nothing was {verb}. Read it, and decide anew."
            return errors.ValueMismatch(detail, version=version)
        case "not-a-number":
            detail = "The value is no whole number in decimal digits; nothing was written. Put one there, or delete it."
            return errors.NotANumber(detail, version=version)
        case "out-of-range":
            detail = (
                f"The sum would be beyond its limits; nothing was written, and the counter stays at {reason.number}."
            )
            return errors.OutOfRange(detail, version=version, value=int(reason.number or 0))
    return too_large_error(operation, reason)


def expires_in_s(record: Record, now_ms: int) -> float | None:
    """How many seconds the value lasts, in whole tenths, rounded down; None is for ever."""
    if not record.expires_at_ms:
        return None
    return max(0, record.expires_at_ms - now_ms) // 100 / 10  # another's clock, which decided, may be behind


def rfc3339(unix_ms: int) -> str:
    """A moment as people and programs read it."""
    seconds, ms = divmod(unix_ms, 1_000)
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}.{ms:03}Z"
