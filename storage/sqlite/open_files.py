"""Checks of the files that SQLite has open, for two faults that SQLite does not report as what they are.

SQLite keeps writing to a file that was removed or replaced, and reports a failed read as a malformed database.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from kvstore.storage.engine import DiskReadFailed
from kvstore.storage.sqlite.schema import PAGE_BYTES

READS_TO_CONFIRM = 3
"""How often SQLite must report the same damage before it counts. The files must be readable between the attempts."""
_READS_MIN = 1_024
"""A file is read in at least this many pieces, or page by page, to notice a disk that fails only some reads."""
_READ_BYTES_MAX = 1 << 20


class OpenFiles:
    """Holds a descriptor of each of these files that exists. Raises OSError.

    Close it only after SQLite has closed the database, because closing any descriptor releases SQLite's locks.
    """

    def __init__(self, paths: Iterable[Path]) -> None:
        self._files: list[tuple[str, int, int]] = []
        for path in paths:
            with suppress(FileNotFoundError):
                descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
                self._files.append((str(path.absolute()), descriptor, os.fstat(descriptor).st_ino))

    def find_missing(self) -> str | None:
        """Describe a file whose name no longer leads to it. Open files are cached, so this does not use the disk."""
        for path, _, inode in self._files:
            try:
                if os.stat(path).st_ino != inode:
                    return f"{path} was replaced while the node was running"
            except OSError as error:
                return f"{path} was removed or became inaccessible while the node was running ({error.strerror})"
        return None

    def verify_readable(self) -> None:
        """Read the files from start to end. Raises DiskReadFailed."""
        for path, descriptor, _ in self._files:
            try:
                size = os.fstat(descriptor).st_size
                step = min(max(PAGE_BYTES, size // _READS_MIN), _READ_BYTES_MAX)
                for offset in range(0, size, step):
                    os.pread(descriptor, step, offset)
            except OSError as error:
                raise read_failure(Path(path), error.strerror or str(error)) from error

    def close(self) -> None:
        while self._files:
            os.close(self._files.pop()[1])


def read_failure(path: Path, cause: str) -> DiskReadFailed:
    mount_point = next(filter(os.path.ismount, path.resolve().parents), path.anchor)
    return DiskReadFailed(
        f"Disk error: a read of {path} failed ({cause}). The database was left as it is. Check the disk that is "
        f"mounted at {mount_point}, and the kernel log. If the errors continue, replace the disk."
    )
