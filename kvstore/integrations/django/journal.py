"""The journal of the writes that a cache has skipped, in files that the processes of one user and host share.

Each cache has a directory, which exists only while it has records. Keys are hashed to 256 shard files, with one line of
JSON for each record. A record never moves, and is removed by overwriting it with spaces, so only writers need a lock.
"""

import copy
import hashlib
import os
import sys
import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Literal, NamedTuple

import msgspec

import kvstore
from kvstore.process.unpatched import monotonic, unpatched
from kvstore.storage.file_modes import PRIVATE_DIRECTORY, make_private_directory, private_opener

if sys.platform == "win32":
    import msvcrt
else:
    import fcntl

SHARD_BYTES_MAX = 1 << 20
"""A lookup reads a whole shard. This size bounds a journal at 256 MiB, or about two million keys."""
LOCK_WAIT_S = 5.0
"""A lock is held for one write to a file, so only a paused process holds it this long."""
LOCK_POLL_S = 0.001


class Record(NamedTuple):
    key: str
    call: Literal["set", "add", "touch"]
    detail: str
    """A unique id, or the TTL of a touch. It always has 32 characters, so that it can be replaced in place."""


_decode = msgspec.json.Decoder(Record).decode


def default_directory() -> str:
    """Return the temporary directory. `tempfile` would choose another one in a process that starts on a full disk."""
    candidates = (os.environ.get("TMPDIR"), os.environ.get("TEMP"), "/tmp", "/dev/shm")
    return next((path for path in candidates if path and os.access(path, os.W_OK)), "/tmp")


class Journal:
    """The records of one cache. The methods raise Unavailable if its files cannot be used."""

    def __init__(self, parent: str | None, cache_identity: str) -> None:
        self._user = os.geteuid() if hasattr(os, "geteuid") else 0
        self._root = os.path.join(os.path.abspath(parent or default_directory()), f"kvstore-django-{self._user}")
        self._directory = os.path.join(self._root, hashlib.sha256(os.fsencode(cache_identity)).hexdigest()[:32])

    def exists(self) -> bool:
        return os.access(self._directory, os.F_OK) and self._is_private()

    def others_with_prefix(self, prefix: str) -> list[Journal]:
        """Return the journals beside this one that belong to the same key prefix, and so to another address."""
        others = []
        with suppress(OSError), os.scandir(self._root) as entries:
            for entry in entries:
                if entry.is_dir() and entry.path != self._directory:
                    other = copy.copy(self)
                    other._directory = entry.path  # noqa: SLF001
                    with suppress(kvstore.Unavailable):
                        if other.exists() and (first := next(other.scan(), None)) and first.key.startswith(prefix):
                            others.append(other)
        return others

    def add(self, records: Iterable[Record]) -> None:
        """Store records. That of a set or a touch replaces the key's earlier record of the same call."""
        for shard, group in _by_shard(records).items():
            with self._edit(shard) as file:
                data = file.read()
                for record in group:
                    line = _line(record)
                    earlier = (each for each in _find(data, record.key) if each.call == record.call != "add")
                    if (replaced := next(earlier, None)) is not None:
                        file.seek(data.index(_line(replaced)))
                    elif file.seek(0, os.SEEK_END) + len(line) > SHARD_BYTES_MAX:
                        raise OSError("the journal is full")
                    file.write(line)

    def find(self, keys: Iterable[str]) -> list[Record]:
        records: list[Record] = []
        loaded, data = None, b""
        for shard, key in sorted((_shard(key), key) for key in keys):
            if shard != loaded:
                loaded, data = shard, self._read(shard)
            records += _find(data, key)
        return records

    def scan(self) -> Iterator[Record]:
        """Yield all records, and remove what a crash has left. Processes start at different shards to share work."""
        start = os.urandom(1)[0]
        for number in range(256):
            shard = f"{(number + start) % 256:02x}"
            if records := list(_parse(self._read(shard).splitlines())):
                yield from records
            elif os.path.exists(os.path.join(self._directory, shard)):
                self._remove_from(shard, [])
        with suppress(OSError):
            os.rmdir(self._directory)

    def remove(self, records: Iterable[Record]) -> None:
        """Remove those records that have not been replaced since they were read."""
        for shard, group in _by_shard(records).items():
            self._remove_from(shard, group)

    def _remove_from(self, shard: str, records: list[Record]) -> None:
        with self._edit(shard) as file:
            data = file.read()
            for line in map(_line, records):
                if (offset := data.find(line)) >= 0:
                    file.seek(offset)
                    file.write(b"\n".ljust(len(line)))
            file.seek(0)
            data = file.read().rstrip()
            file.truncate(len(data))
            if not any(_parse(data.splitlines())):
                file.close()
                with suppress(OSError):
                    os.unlink(file.name)
                    os.rmdir(self._directory)

    def _read(self, shard: str) -> bytes:
        try:
            with open(os.path.join(self._directory, shard), "rb") as file:
                return file.read()
        except FileNotFoundError:
            return b""
        except OSError as error:
            raise self._unavailable(error) from error

    @contextmanager
    def _edit(self, shard: str) -> Iterator[BinaryIO]:
        try:
            make_private_directory(Path(self._root))
            if not self._is_private():
                raise self._unavailable("another user can change the directory")
            lock, path = os.path.join(self._root, f"{shard}.lock"), os.path.join(self._directory, shard)
            with _locked(lock), open(path, "r+b", opener=self._create) as file:
                yield file
        except OSError as error:
            raise self._unavailable(error) from error

    def _create(self, path: str, flags: int) -> int:
        while True:  # The writer of another shard removes the directory if it is empty.
            with suppress(FileNotFoundError):
                return private_opener(path, flags | os.O_CREAT)
            with suppress(FileExistsError):
                os.mkdir(self._directory, PRIVATE_DIRECTORY)

    def _is_private(self) -> bool:
        try:
            status = os.lstat(self._root)
        except FileNotFoundError:
            return False
        return sys.platform == "win32" or (status.st_uid == self._user and not status.st_mode & 0o002)

    def _unavailable(self, reason: object) -> kvstore.Unavailable:
        return kvstore.Unavailable(
            f"Cache journal unavailable in {self._root}: {reason}. The entry may keep its old value. "
            "Check that directory, or choose another one with the cache option journal_dir."
        )


def _shard(key: str) -> str:
    return f"{zlib.crc32(key.encode()) % 256:02x}"


def _by_shard(records: Iterable[Record]) -> dict[str, list[Record]]:
    groups = defaultdict(list)
    for record in records:
        groups[_shard(record.key)].append(record)
    return groups


def _line(record: Record) -> bytes:
    """Put the line break first, so that a torn write cannot damage the next record."""
    return b"\n" + msgspec.json.encode(record)


def _parse(lines: Iterable[bytes]) -> Iterator[Record]:
    for line in lines:
        with suppress(msgspec.DecodeError, UnicodeDecodeError):
            yield _decode(line)


def _find(data: bytes, key: str) -> Iterator[Record]:
    start = b"\n[" + msgspec.json.encode(key)
    return _parse(start + rest.partition(b"\n")[0] for rest in data.split(start)[1:])


@contextmanager
def _locked(path: str) -> Iterator[None]:
    deadline_s = monotonic() + LOCK_WAIT_S
    with open(path, "ab", opener=private_opener) as file:
        while True:
            try:
                _set_lock(file.fileno(), is_locked=True)
                break
            except BlockingIOError, PermissionError:
                if monotonic() > deadline_s:
                    raise TimeoutError("another process holds its lock") from None
                unpatched("time", "sleep")(LOCK_POLL_S)
        try:
            yield
        finally:
            _set_lock(file.fileno(), is_locked=False)  # Closing would not release it if another thread has forked.


def _set_lock(descriptor: int, *, is_locked: bool) -> None:
    if sys.platform == "win32":
        msvcrt.locking(descriptor, msvcrt.LK_NBLCK if is_locked else msvcrt.LK_UNLCK, 1)
    else:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB if is_locked else fcntl.LOCK_UN)
