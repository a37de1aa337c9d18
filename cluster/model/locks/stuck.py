"""Decides whether the holder of a lock may be stuck. The console and the command line show the result."""

from kvstore.cluster.model.locks.outcomes import HolderStatus, LockStatus

OVERDUE_SHARE = 0.4
"""Clients renew after a third of the lease. With less than this fraction left, a renewal is overdue."""
BLOCKED_MS_MIN = 5_000
"""A shorter wait is ordinary contention, in which holders finish without ever renewing."""


def is_overdue(holder: HolderStatus) -> bool:
    return holder.left_s is not None and holder.left_s * 1000 < holder.ttl_ms * OVERDUE_SHARE


def is_stuck(lock: LockStatus, holder: HolderStatus, now_ms: int) -> bool:
    """Return True if a holder has missed its renewal and keeps a client waiting.

    A fencing token is normally the Unix time in milliseconds at which the holder got the lock.
    """
    if not lock.waiting or not is_overdue(holder):
        return False
    return now_ms - max(lock.waiting[0].since_ms, holder.fence) >= BLOCKED_MS_MIN
