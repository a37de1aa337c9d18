"""What a check finds."""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple


class StoragePart(StrEnum):
    """Of a folder."""

    FILE = "file"
    HEADER = "header"
    LOG = "log"
    PAGES = "pages"
    INDEX = "index"
    ROW = "row"
    HINT = "hint"
    """A weak write that waits here: a hint, or a record that is kept aside."""
    JOURNAL = "journal"
    METADATA = "facts"
    SUMS = "sums"
    RESERVE = "reserve"


class CorruptionFinding(NamedTuple):
    """One damage."""

    part: StoragePart
    description: str
    key: bytes | None = None
    """None where it is no key's, or nothing tells whose."""
