"""The checkpoint file, which records the keys and values that an unfinished `kvstore copy` has written.

A key that exists only in the target store has two possible origins. It may have been copied and then deleted from the
source, or it may always have belonged to the target. Only the first kind must be deleted. To tell them apart, the
checkpoint stores an eight-byte hash of each key and value before they are copied. If the checkpoint is lost, the only
effect is that deleted keys stay in the target.

The file begins with a 16-byte header: MAGIC, then the format version as seven digits and a newline. The hashes follow.
The first release wrote the same hashes without a header, and reads the header as two harmless hashes.
"""

import os
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO

from kvstore.output_files import sync_file, sync_name
from kvstore.storage.file_modes import make_private_directory, private_opener
from kvstore.tools.copy.pairs import KeyState
from kvstore.tools.errors import ToolFailed

HASH_BYTES = 8
READ_BYTES = 1 << 20
MAGIC = b"KVCOPYCP"
VERSION = 1
HEADER = MAGIC + b"%07d\n" % VERSION


class UnknownCheckpointVersion(ToolFailed):
    """The checkpoint file or a source record has a format that this release cannot read. It was not changed."""


class CopyCheckpoint:
    """A file that records which keys and values `kvstore copy` has copied to its target.

    Methods can raise OSError.
    """

    def __init__(self, *names: str) -> None:
        """Open or create the checkpoint file. Raise UnknownCheckpointVersion if its format is not supported.

        `names` identify the copy, and their hash is the file name. Without names, a temporary file is used.
        """
        self._path = state_file("copies", names) if names else None
        if self._path:
            make_private_directory(self._path.parent)
        self._file: IO[bytes] = (
            open(self._path, "a+b", opener=private_opener) if self._path else TemporaryFile("a+b")  # noqa: SIM115
        )
        self._hashes: defaultdict[bytes, bytearray] = defaultdict(bytearray)
        """The hashes of the copied keys and values, grouped by their first two bytes.

        They are read from the checkpoint file on demand, and only once.
        """
        try:
            self._header_bytes = self._read_bytes = self._prepare()
        except BaseException:
            self._file.close()
            raise

    def _prepare(self) -> int:
        """Check the checkpoint file's header, or write it if the file is new.

        Return the offset at which the data starts.
        """
        size = self._file.tell()
        self._file.seek(0)
        header = self._file.read(len(HEADER))
        if len(header) < len(HEADER) and HEADER.startswith(header):  # The file is new, or a crash cut its header.
            self._file.truncate(0)
            self._file.write(HEADER)
            self._file.flush()
            return len(HEADER)
        if header.startswith(MAGIC) and header != HEADER:
            digits = header.removeprefix(MAGIC).strip()
            version = f"format version {int(digits)}" if digits.isdigit() else "an unreadable format version"
            raise UnknownCheckpointVersion(
                f"Unsupported checkpoint: {self._path} has {version}, but this release of kvstore supports only "
                f"version {VERSION}. Nothing was copied. Resume with the release that began the copy, or remove the "
                "file and add --delete"
            )
        self._file.truncate(size // HASH_BYTES * HASH_BYTES)  # A full disk may have cut the last hash.
        return len(HEADER) if header == HEADER else 0

    @property
    def is_empty(self) -> bool:
        return self._file.seek(0, os.SEEK_END) == self._header_bytes

    def clear(self) -> None:
        """Forget the recorded keys, because they came from another source. Call this before recorded_keys()."""
        self._file.truncate(self._header_bytes)

    def record(self, items: Iterable[KeyState]) -> None:
        """Record in the checkpoint file that these keys and values come from the source of the copy."""
        self._file.write(b"".join(map(_hash, items)))
        self._file.flush()

    def recorded_keys(self, items: Iterable[KeyState]) -> set[str]:
        """Return the keys among `items` that the checkpoint file lists as copied with their current value."""
        keys = {_hash(item): item.key for item in items}
        self._file.seek(self._read_bytes)
        while keys and (hashes := self._file.read(READ_BYTES)):
            self._read_bytes += len(hashes)
            for begin in range(0, len(hashes), HASH_BYTES):
                self._hashes[hashes[begin : begin + 2]] += hashes[begin : begin + HASH_BYTES]
        return {key for digest, key in keys.items() if digest in self._hashes[digest[:2]]}

    def delete(self) -> None:
        """Delete the checkpoint file after a complete copy.

        A later copy then does not know which keys this one wrote, and by default keeps all keys that exist only in the
        target.
        """
        if self._path:
            with suppress(FileNotFoundError):
                self._path.unlink()
                sync_name(self._path)
            self._path = None

    def close(self) -> None:
        """Close the checkpoint file, and sync it unless it was deleted."""
        with self._file:
            if self._path:
                sync_file(self._file, self._path)


def state_file(kind: str, names: tuple[str, ...]) -> Path:
    """Return the path of the file for these names in the state directory `kind`, which may not exist yet."""
    directory = Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"), "kvstore", kind)
    return directory / sha256(ascii(names).encode()).hexdigest()[:32]


def _hash(item: KeyState) -> bytes:
    return sha256(b"%b\0%b" % (item.key.encode(), item.value)).digest()[:HASH_BYTES]
