"""Logs the I/O errors that no caller sees, because the call is retried or can do without the result."""

import errno
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

log = logging.getLogger("kvstore.storage")


def log_failed_read(path: str | Path, error: BaseException) -> None:
    log.warning("Disk error or corrupt page: a read of %s failed (%s). Check the disk.", path, error)


@contextmanager
def optional_write(path: Path) -> Iterator[None]:
    """Suppress OSError, and log it unless the disk is only full."""
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            log.warning("Disk error: a write to %s failed (%s). No data was lost. Check the disk.", path, error)
