"""Advisory file locks that keep two backups from removing each other's unfinished files.

The locks are optional. Windows and some network file systems have none, and callers continue without them.
"""

from kvstore.process.platforms import IS_POSIX

if IS_POSIX:
    import fcntl


def lock(descriptor: int) -> bool:
    """Wait for an exclusive lock that lasts until the file is closed. Return False if the file cannot be locked."""
    return IS_POSIX and _flock(descriptor, fcntl.LOCK_EX)


def is_abandoned(descriptor: int) -> bool:
    """Return True if it is certain that no writer holds the lock of this file."""
    return IS_POSIX and _flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)


def _flock(descriptor: int, operation: int) -> bool:
    try:
        fcntl.flock(descriptor, operation)
    except OSError:
        return False
    return True
