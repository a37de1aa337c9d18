"""Functions that make directory entries durable. After a crash, a synced file is still lost if its entry was not."""

import os
import sys
from contextlib import suppress
from pathlib import Path

from kvstore.storage.disk_faults import wait_for_disk


def sync_directory(path: Path) -> None:
    """Fsync a directory, so that files created, renamed or removed in it stay so after a crash. Raises OSError."""
    if not hasattr(os, "O_DIRECTORY"):  # Windows cannot open or sync a directory
        return
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        wait_for_disk()
        os.fsync(descriptor)
        if sys.platform == "darwin":  # On macOS, fsync leaves this and all earlier writes in the drive's cache
            import fcntl  # noqa: PLC0415 - Windows does not have it

            with suppress(OSError):  # not every file system supports it
                fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
    finally:
        os.close(descriptor)


def sync_parent_directories(path: Path) -> None:
    """Fsync every directory above a file, so that the whole path to the file survives a crash.

    An earlier process may have created these directories and died before syncing them. Errors are ignored above the
    direct parent: a directory that cannot be read or synced belongs to another user and existed before.
    """
    parent, *ancestors = path.absolute().parents
    sync_directory(parent)
    for directory in ancestors:
        with suppress(OSError):
            sync_directory(directory)
