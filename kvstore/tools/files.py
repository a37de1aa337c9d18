"""Reads a value from a file within the size limit."""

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
