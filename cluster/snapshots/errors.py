"""The errors with which a snapshot or a restore stops."""


class SnapshotError(Exception):
    """A snapshot or a restore cannot continue. The message gives the reason."""


class TooFewReplicas(SnapshotError):
    """Too few members replied to a snapshot or restore request. A retry may succeed once they are back."""


class SnapshotGone(SnapshotError):
    """Too many members have lost the snapshot, so a new snapshot must be taken."""


class ListingTooLarge(SnapshotError):
    """So much of a range has changed during a snapshot listing that the replicas have dropped its old records."""
