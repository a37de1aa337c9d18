"""What `kvstore import` reads from a file or a directory, as docs/guides/import-export.md#formats describes it."""

from fnmatch import fnmatchcase
from typing import NamedTuple

KEY_BYTES_MAX = 1_024


class Record(NamedTuple):
    key: str
    """The key in the file, which lacks the prefix of the import."""
    value: bytes
    content_type: str | None = None
    ttl: float | None = None
    """A negative TTL stands for an expiry time in the past."""


class Import(NamedTuple):
    stored: list[Record]
    expired: int
    skipped: int
    exit_code: int


def read_records(records: list[Record], prefix: str, *, skips_invalid: bool, may_repeat: bool) -> Import:
    stored, expired, skipped = [], 0, 0
    latest, is_lost = {}, False
    for record in records:
        if len((prefix + record.key).encode()) > KEY_BYTES_MAX:
            if not skips_invalid:
                return Import(stored, expired, skipped, 2)
            skipped += 1
            continue
        is_lost |= not may_repeat and latest.get(record.key, record) != record
        latest[record.key] = record
        if record.ttl and record.ttl < 0:
            expired += 1
        else:
            stored.append(record)
    return Import(stored, expired, skipped, 1 if skipped or is_lost else 0)


def is_excluded(path: str, pattern: str) -> bool:
    """Return True if a pattern of `--exclude` matches a file or one of the directories above it."""
    names, glob = path.split("/"), pattern.removesuffix("/")
    depths = range(1, len(names) + (not pattern.endswith("/")))
    return any(fnmatchcase("/".join(names[:depth]) if "/" in glob else names[depth - 1], glob) for depth in depths)
