"""The types that describe the corruption found by an offline check of a data directory."""

from enum import StrEnum
from typing import NamedTuple


class StoragePart(StrEnum):
    """The part of a data directory in which corruption was found. `kvstore check` prints these values."""

    FILE = "file"
    HEADER = "header"
    LOG = "log"
    PAGES = "pages"
    INDEX = "index"
    ROW = "row"
    HINT = "hint"
    """A weak write that is kept on disk, either for an unreachable replica or to be proposed again after it was
    overwritten.
    """
    JOURNAL = "journal"
    METADATA = "facts"
    SUMS = "sums"
    RESERVE = "reserve"


class CorruptionFinding(NamedTuple):
    """One instance of corruption that was found in a data directory."""

    part: StoragePart
    description: str
    key: bytes | None = None
    """The affected key, or None if the corruption is not in a key's row or the key cannot be determined."""
