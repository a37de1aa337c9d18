"""Names on a disk: a file whose name is lost is lost, however well its content was synced."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path


def sync_directory(path: Path) -> None:
    """Makes the folder's entries durable: what was made, renamed or removed in it. Raises OSError."""
    if not hasattr(os, "O_DIRECTORY"):  # Windows cannot open or sync a directory
        return
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
        if sys.platform == "darwin":  # there, fsync leaves this and all earlier writes in the drive's cache
            import fcntl  # noqa: PLC0415 - Windows does not have it

            with suppress(OSError):  # not every file system supports it
                fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
    finally:
        os.close(descriptor)


def sync_parent_directories(path: Path) -> None:
    """Makes all names durable that lead to this file, whoever made the folders and may have died before that.

    Folders further up that can't be read or synced are others', and were there before.
    """
    parent, *ancestors = path.absolute().parents
    sync_directory(parent)
    for directory in ancestors:
        with suppress(OSError):
            sync_directory(directory)
