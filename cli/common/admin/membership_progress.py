"""Text that describes the progress of a membership change, for `kvstore status` and `kvstore cluster`."""

from kvstore.cluster.rebalancing.outcomes import ChangeProgress

_ACTIVE_PHASES = {
    "admitting": "announcing the change to the members",
    "joint": "starting to write to the new replicas",
    "streaming": "copying",
    "switched": "all data is copied; releasing the old replicas",
    "returning": "rolling back",
}
"""A description of each state in which a membership change is still in progress."""


def is_in_progress(progress: ChangeProgress) -> bool:
    """Return whether a membership change has started and has not ended yet."""
    return progress.state in _ACTIVE_PHASES


def describe_phase(progress: ChangeProgress) -> str:
    """Return a short description of the current phase of a membership change, with figures while data is copied."""
    phase = _ACTIVE_PHASES.get(progress.state, progress.state)
    if progress.state != "streaming":
        return phase
    partitions = f"{progress.partitions_done:,} of {progress.partitions:,} partitions"
    copied = f"{progress.keys_copied:,} keys, {format_size(progress.bytes_copied)}"
    return f"{phase}: {int(progress.share_done * 100)} %, {partitions}, {copied}"


def describe_change(progress: ChangeProgress) -> str:
    """Describe the current membership change and what it is waiting for, or how the last change ended."""
    steps = ", ".join(progress.steps)
    if is_in_progress(progress):
        waiting = "".join(f"\nWaiting for: {reason}" for reason in progress.waits_for)
        return f"A membership change is in progress ({steps}): {describe_phase(progress)}.{waiting}"
    if progress.state == "none":
        return "No membership change is in progress, and none has ever been committed."
    return f"The last membership change ({steps}) is {progress.state}. The cluster is at epoch {progress.epoch}."


def format_size(byte_count: int) -> str:
    """Format a number of bytes in decimal units, such as "1.5 MB"."""
    from rich.filesize import decimal  # noqa: PLC0415 - rich is slow to import

    return decimal(byte_count)
