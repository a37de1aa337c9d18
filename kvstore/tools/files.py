"""Reads a value from a file within the size limit, and replaces a file atomically."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

from kvstore.api.limits import VALUE_BYTES_CEILING
from kvstore.errors import TooLarge


def read_limited(source: IO[bytes]) -> bytes:
    """Read a value to the end of a stream, but raise TooLarge instead of reading more than any node accepts."""
    value = source.read(VALUE_BYTES_CEILING + 1)
    if len(value) > VALUE_BYTES_CEILING:
        raise TooLarge(
            f"the value is larger than {VALUE_BYTES_CEILING:,} bytes, which is more than any node accepts "
            "(a node's limit is set by --value-bytes-max and is 1 MiB by default)"
        )
    return value


@contextmanager
def replacing(path: Path) -> Iterator[IO[bytes]]:
    """Yield a temporary file that replaces `path`, with the same permissions, once it is complete and on disk."""
    path = path.resolve()  # This preserves a symbolic link.
    temporary = path.with_name(f".kvstore-partial-{os.urandom(8).hex()}")
    try:
        with temporary.open("xb") as file:
            if path.exists():
                temporary.chmod(stat.S_IMODE(path.stat().st_mode))
            yield file
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)
