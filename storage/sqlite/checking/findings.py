"""What a check finds."""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple


class Part(StrEnum):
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
    FACTS = "facts"
    SUMS = "sums"
    RESERVE = "reserve"


class Finding(NamedTuple):
    """One damage."""

    part: Part
    what: str
    key: bytes | None = None
    """None where it is no key's, or nothing tells whose."""
