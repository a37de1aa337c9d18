"""Words the message about a full disk, whose advice depends on what takes the space."""

import math

from kvstore.storage.disk_usage import DiskUsage, mebibytes

_SHOWN_STEP_BYTES = (1 << 20) / 10
"""The precision of the amounts in a message."""


def describe_shortage(free_bytes: int, resume_bytes: float) -> str:
    """Say how much space is free and how much is needed. The rounding never makes the two look equal."""
    free = mebibytes(math.floor(free_bytes / _SHOWN_STEP_BYTES) * _SHOWN_STEP_BYTES)
    if free_bytes >= resume_bytes:
        return (
            f"Disk full: this node has {free} free, which is too little for the writes that are waiting, "
            "or it has reached a disk quota"
        )
    needed = mebibytes(math.ceil(resume_bytes / _SHOWN_STEP_BYTES) * _SHOWN_STEP_BYTES)
    return f"Disk full: this node has {free} free, and accepts writes again when {needed} are free"


def advise(usage: DiskUsage, used_bytes: int, missing_bytes: float, *, can_delete: bool, is_log_held: bool) -> str:
    """Say how to free `missing_bytes` on a disk of which `used_bytes` are in use.

    A delete removes good data from all replicas, so it is advised only if the keys are what fills the disk.
    """
    advice = [usage.describe_set_aside()] if usage.set_aside else []
    other_bytes = max(0, used_bytes - usage.database_bytes - usage.set_aside_bytes)
    is_set_aside_large = usage.set_aside_bytes > max(missing_bytes, _SHOWN_STEP_BYTES)
    if is_log_held:
        advice.append("End the read transaction with which another program makes the write-ahead log grow")
    elif can_delete and usage.database_bytes > max(missing_bytes, other_bytes) and not is_set_aside_large:
        advice.append(
            f"The database takes {mebibytes(usage.database_bytes)}. Delete keys or enlarge the disk. "
            "`kvstore usage` shows what takes the space"
        )
    else:
        advice.append(
            f"The database takes {mebibytes(usage.database_bytes)}, and other files take {mebibytes(other_bytes)}. "
            f"{'You can also free' if advice else 'Free'} space outside the database, or enlarge the disk"
        )
    return ". ".join(advice)
