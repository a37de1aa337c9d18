"""Creates private and temporary files. Any function can raise OSError."""

import errno
import os
import stat
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

from kvstore.storage.file_modes import private_opener

_UNSUPPORTED = frozenset({errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS})


def create_private(path: Path) -> IO[bytes]:
    """Open a new file that only its owner can read. The caller must sync it."""
    return open(path, "xb", opener=private_opener)


def temporary_prefix(path: Path) -> str:
    return f".kvstore-partial-{zlib.crc32(os.fsencode(path.name)):08x}"


@contextmanager
def temporary_file(beside: Path, mode: int) -> Iterator[IO[bytes]]:
    """Yield a new file in the directory of `beside`, and remove it afterwards unless it was renamed."""
    path = beside.with_name(temporary_prefix(beside) + os.urandom(8).hex())
    try:
        with create_private(path) as file:
            if stat.S_IMODE(path.stat().st_mode) != mode:
                with suppress(PermissionError), if_supported():  # Some file systems, such as FAT, have fixed modes.
                    path.chmod(mode)
            yield file
    finally:
        path.unlink(missing_ok=True)


@contextmanager
def if_supported() -> Iterator[None]:
    """Ignore the error of a call that the file system does not have."""
    try:
        yield
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
