"""Replaces the advice in errors about a lack of space, for callers who would lose data by following it."""

from kvstore.errors import DiskFull, KvstoreError, QuotaExceeded

_KEEP_HISTORY = "Do not erase the history or remove its policy, because it may hold the only copy of the old values."


def describe_quota(error: QuotaExceeded) -> str:
    """Return the cause of the error without any advice."""
    return (
        f"Quota exceeded: the prefix {error.prefix!r} uses {error.usage or 0:,} of {error.limit or 0:,} {error.unit}."
    )


def for_rollback(error: KvstoreError) -> KvstoreError:
    """Give the error of a rollback's write advice that preserves the history, and return the error."""
    if isinstance(error, QuotaExceeded):
        cause, remedy = describe_quota(error), "Raise the quota with `kvstore policy update`."
    elif isinstance(error, DiskFull):
        cause, remedy = "Disk full: the store has no space for the rollback.", "Enlarge the disk, or remove other data."
    else:
        return error
    error.detail = f"{cause} Nothing was written. {remedy} {_KEEP_HISTORY}"
    error.args = (error.detail,)
    return error
