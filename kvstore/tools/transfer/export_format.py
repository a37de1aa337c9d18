"""The layout of the directory that `export` writes and `import` reads.

Normally a file's path is its key, and its extension gives its content type. Everything that a plain file cannot express
goes into a metadata directory:

    .kvstore-export/notes.txt          The manifest. Each line is a JSON record with one file's key, content type and
                                       expiry time, as far as the path does not imply them.
    .kvstore-export/<digest>-<name>    The value of a key that cannot be used as a path on this file system.
    .kvstore-export/partial-<digest>   A temporary file, which remains only if an export was killed.

An export that needs no metadata has no such directory, so any ordinary directory can be imported. Users may edit the
manifest. The parser accepts the changes that text editors make, and rejects an invalid line with its line number.
"""

import hashlib
import mimetypes
import os
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import chain, pairwise
from pathlib import Path, PurePosixPath
from typing import Annotated

import msgspec

from kvstore.api.limits import DEFAULT_CONTENT_TYPE
from kvstore.api.parsers.text_files import TEXT_BYTES_MAX, read_chunks, split_lines
from kvstore.tools.errors import ToolFailed
from kvstore.values import Entry, Value

METADATA_DIRECTORY = ".kvstore-export"
MANIFEST_NAME = "notes.txt"
MANIFEST_PATH = f"{METADATA_DIRECTORY}/{MANIFEST_NAME}"
TEMPORARY_PREFIX = "partial-"
MANIFEST_HEADER = (
    "# Written by `kvstore export`: what the files beside this folder don't say by their names and bytes.\n"
    "# One line a file. `key` is given where the path is not the key; `expires_at` is when the value expires.\n"
)
"""The comment at the top of an export's manifest file.

Keep it byte for byte: every release compares an existing manifest with the one it would write, and rewrites the file if
they differ.
"""

EXPIRY_TOLERANCE_S = 1.0
"""The largest difference at which two expiry times count as equal. Nodes report the remaining TTL in tenths of a
second, and the response takes time to arrive.
"""

_MIME_TYPES = mimetypes.MimeTypes()
"""Python's built-in table of media types. Unlike the system's table, it is the same on every machine."""
_DIGEST_BYTES = 16
"""The size of the hash in the generated file name of an exported key that is not a valid path.

The hash is large enough to rule out collisions.
"""
_NAME_CHARACTERS_MAX = 80
"""How many characters of a key appear in its generated file name, if the key itself is not a valid path.

The limit keeps the name short enough for all file systems.
"""


@dataclass(frozen=True, slots=True)
class StoredValue:
    """A key's value, together with its content type and expiry time."""

    value: bytes
    content_type: str
    expires_at: datetime | None
    """The time at which the value expires, or None if it never does."""

    def matches(self, other: StoredValue | None) -> bool:
        """Return whether another value has the same bytes, the same content type and about the same expiry time."""
        if other is None or (other.value, other.content_type) != (self.value, self.content_type):
            return False
        return _is_same_expiry(other.expires_at, self.expires_at)


def stored_value(found: Entry | Value) -> StoredValue:
    """Convert a value that has just been read or listed, and turn its remaining TTL into an expiry time."""
    expires_at = None if found.expires_in is None else datetime.now(UTC) + timedelta(seconds=found.expires_in)
    return StoredValue(found.value or b"", found.content_type, expires_at)


def _is_same_expiry(first: datetime | None, second: datetime | None) -> bool:
    """Return whether two expiry times are both None or differ by at most EXPIRY_TOLERANCE_S."""
    if first is None or second is None:
        return first is second
    return abs((first - second).total_seconds()) <= EXPIRY_TOLERANCE_S


class ManifestRecord(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """One line of an export's manifest, with the properties of a key that the file's path does not imply."""

    file: str
    """The file's path relative to the exported directory."""
    key: str | None = None
    """The key that an exported file holds, or None if the key equals the file's path."""
    content_type: Annotated[str, msgspec.Meta(pattern=r"^[ -~]*\Z")] | None = None
    """The content type, or None if it follows from the file's extension."""
    expires_at: Annotated[datetime, msgspec.Meta(tz=True)] | None = None

    def matches(self, other: ManifestRecord) -> bool:
        """Return whether two manifest lines have the same key, the same content type and about the same expiry time."""
        is_same = (self.key, self.content_type) == (other.key, other.content_type)
        return is_same and _is_same_expiry(self.expires_at, other.expires_at)

    def is_expired(self, now: datetime) -> bool:
        """Return whether the file's value has expired at the time `now`."""
        return self.expires_at is not None and self.expires_at <= now


def content_type_for_path(path: str) -> str:
    """Return the content type that a file's extension implies. Unknown and compressed files get the default type."""
    content_type, encoding = _MIME_TYPES.guess_type("name" + PurePosixPath(path).suffix)
    return content_type if content_type is not None and encoding is None else DEFAULT_CONTENT_TYPE


def manifest_record_for(path: str, key: str, stored: StoredValue) -> ManifestRecord:
    """Return the line for an export's manifest that describes a key written to `path`.

    The key and the content type are omitted if they follow from the path.
    """
    content_type = None if stored.content_type == content_type_for_path(path) else stored.content_type
    return ManifestRecord(path, None if key == path else key, content_type, stored.expires_at)


def fallback_path(key: str) -> str:
    """Return the file path for a key that cannot be used as a path itself.

    A hash of the key makes the name unique, and a readable suffix lets users recognise the key.
    """
    readable = re.sub(r"[^A-Za-z0-9_.-]+", "_", key)[-_NAME_CHARACTERS_MAX:].rstrip(".")
    return f"{METADATA_DIRECTORY}/{hashlib.blake2b(key.encode(), digest_size=_DIGEST_BYTES).hexdigest()}-{readable}"


encode_records = msgspec.json.Encoder().encode_lines
"""Encodes manifest records as JSON, one record per line."""


def encode_manifest(records: Iterable[ManifestRecord]) -> bytes:
    """Return the complete contents of a manifest file with the given records."""
    return MANIFEST_HEADER.encode() + encode_records(records)


def parse_manifest(chunks: Iterable[str], *, allow_truncated: bool = False) -> dict[str, ManifestRecord]:
    """Parse an export's manifest, and return its records by file path. If a path occurs twice, the last line applies.

    `allow_truncated` accepts an empty manifest or an incomplete last line, which a power failure can leave behind.
    Raises ValueError if the manifest is invalid.
    """
    records = {}
    for number, (line, following) in enumerate(pairwise(chain(split_lines(chunks, TEXT_BYTES_MAX), [None])), 1):
        if number == 1 and not line and following is None and not allow_truncated:
            raise ValueError("the manifest file is empty")
        if not line or line.isspace() or line.startswith("#"):
            continue
        try:
            record = msgspec.json.decode(line, type=ManifestRecord)
        except (msgspec.MsgspecError, UnicodeError) as error:
            if allow_truncated and following is None:
                break
            raise ValueError(f"line {number} cannot be parsed: {error}") from None
        records[record.file] = record
    return records


def read_manifest(directory: Path, *, allow_truncated: bool = False) -> dict[str, ManifestRecord] | None:
    """Return the manifest records of an exported directory by file path, or None if the directory has no manifest.

    Raises ToolFailed if the manifest is unreadable or invalid.
    """
    path = directory / MANIFEST_PATH
    try:
        return parse_manifest(read_chunks(path), allow_truncated=allow_truncated) if path.is_file() else None
    except OSError as error:
        problem = f"Cannot read the export manifest {path}: {error.strerror}"
        advice = "Make the file readable"
    except ValueError as error:
        problem = f"Invalid export manifest {path}: {error}"
        advice = "Correct the error, or delete the invalid part to continue without its information"
    raise ToolFailed(
        f"{problem}. Nothing was changed, because the manifest holds the keys, content types and expiry times of the "
        f"exported files. {advice}."
    )


@dataclass(frozen=True, slots=True)
class DirectoryEntry:
    """A file, directory or other entry that `walk_directory()` found."""

    path: str
    """The path relative to the directory where the walk began."""
    is_directory: bool
    skip_reason: str | None = None
    """The reason why the entry cannot be read, or None if it can."""


def walk_directory(root: Path, is_excluded: Callable[[DirectoryEntry], bool] | None = None) -> Iterator[DirectoryEntry]:
    """Yield every entry under a directory, sorted by name within each directory, without following symbolic links.

    An unreadable directory is yielded twice, and the second entry has a `skip_reason`. An entry for which
    `is_excluded` returns True is left out, together with everything under it.
    """
    pending = [""]
    while pending:
        parent = pending.pop()
        try:
            with os.scandir(root / parent) as listing:
                children = sorted(listing, key=lambda child: child.name)
        except OSError as error:
            yield DirectoryEntry(parent or ".", True, f"cannot be read: {error.strerror}")
            continue
        entries = [_classify(child, f"{parent}/{child.name}" if parent else child.name) for child in children]
        if is_excluded is not None:
            entries = [entry for entry in entries if not is_excluded(entry)]
        yield from entries
        pending.extend(entry.path for entry in reversed(entries) if entry.is_directory)


def _classify(child: os.DirEntry[str], path: str) -> DirectoryEntry:
    if child.is_symlink():
        return DirectoryEntry(path, False, "symbolic links are not followed")
    if child.is_dir(follow_symlinks=False):
        return DirectoryEntry(path, True)
    return DirectoryEntry(path, False, None if child.is_file(follow_symlinks=False) else "not a regular file")
