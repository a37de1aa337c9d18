"""The errors with which a snapshot or a restore stops."""


class SnapshotError(Exception):
    """A snapshot or a restore cannot continue. The message gives the reason."""


class TooFewReplicas(SnapshotError):
    """Too few members replied to a snapshot or restore request. A retry may succeed once they are back."""
