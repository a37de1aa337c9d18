"""Reads and writes the `cache_file` of a mirror, which any number of processes of one user may share."""

import hashlib
import logging
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from math import inf
from pathlib import Path
from typing import IO, NamedTuple

import msgspec
from msgspec.structs import replace

from kvstore import output_files
from kvstore.backends.store import Store
from kvstore.client.mirrors.contents import BYTES_PER_KEY, MirroredValue
from kvstore.client.mirrors.fallbacks import drop_erased_values
from kvstore.client.mirrors.saved.saved_state import Deletions, SavedState
from kvstore.client.mirrors.saved.state_log import DamagedLog, ForeignLog, Stamp, StateLog
from kvstore.client.mirrors.state import MirrorSettings
from kvstore.errors import BadRequest, Unsupported
from kvstore.process.platforms import IS_POSIX
from kvstore.process.redaction import redact_key
from kvstore.process.unpatched import monotonic, unpatched

if IS_POSIX:
    import fcntl

MODE = 0o600
LOCK_WAIT_S = 3.0
"""A process that holds the lock for longer is probably paused. The next save tries again."""
LOCK_POLL_S = 0.005
RECLAIM_INTERVAL_S = 10.0
"""How often an idle mirror may take its file back from a mirror of another address or prefix, which does the same."""
log = logging.getLogger("kvstore.client")


class CacheLocation(NamedTuple):
    path: Path
    source: bytes
    """A digest of the store's address and the prefix."""
    token_digest: bytes = b""


def cache_location(cache_file: str | os.PathLike[str], store: Store, prefix: str) -> CacheLocation:
    """Check the `cache_file` argument of a client's mirror()."""
    if not isinstance(cache_file, str | os.PathLike):
        raise TypeError(f"Invalid cache_file: it must be a path, not {type(cache_file).__name__}.")
    if not IS_POSIX:
        raise Unsupported("Unsupported cache_file: it needs the file locks of a Unix system.", feature="cache_file")
    name, identity = os.path.expanduser(os.fsdecode(cache_file)), store.identity()
    if not name or "\0" in name or f"file:{os.path.realpath(name)}" in identity.address:
        detail = "Invalid cache_file: it must be the path of a file that only mirrors use."
        raise BadRequest(detail, code="bad-parameter", parameter="cache_file")
    source = *identity.address, prefix
    return CacheLocation(Path(name).absolute(), _digest(*source), _digest(*source, identity.token))


def _digest(*parts: str) -> bytes:
    return hashlib.sha256(msgspec.msgpack.encode([part.encode(errors="surrogatepass") for part in parts])).digest()


class CacheFile:
    """One process's view of the file. Its methods block, and log a failure instead of raising it."""

    def __init__(
        self,
        location: CacheLocation,
        settings: MirrorSettings,
        values: dict[str, MirroredValue],
        now_s: Callable[[], float],
    ) -> None:
        self._path = location.path
        self._token_digest = location.token_digest
        self._settings = settings
        self.saved = SavedState(StateLog(location.source, values.copy()), now_s)
        self._has_saved = False
        self.is_failing = False
        self._now_s = now_s
        self._reclaimed_at_s = -inf
        self._erased_versions: dict[str, str] = {}
        """The erasures that the file may not reflect until it is rewritten."""

    def load(self) -> dict[str, MirroredValue] | None:
        """Return the saved state, or None if there is none that this mirror may use."""
        try:
            with self._open("rb") as file:
                self.saved.read(file.fileno())
        except FileNotFoundError:
            return None
        except (OSError, DamagedLog, ForeignLog) as error:
            reason = str(error)
        else:
            values = self.saved.log.values
            size = sum(BYTES_PER_KEY + len(key.encode()) + len(each.value) for key, each in values.items())
            if size <= self._settings.bytes_max:
                return values.copy()
            reason = "its keys exceed max_bytes"
        log.warning(
            "Ignoring the cache file %s of the mirror of %s: %s", self._path, redact_key(self._settings.prefix), reason
        )
        return None

    def load_if_newer(self, values: dict[str, MirroredValue], stamp: Stamp) -> dict[str, MirroredValue] | None:
        """Return a saved state that may replace `values` without asking the store which keys the token may read."""
        if (saved := self.load()) is None or saved == values:
            return None
        if self._settings.is_atomic and not self.saved.log.stamp.is_atomic:
            return None
        has_same_access = self.saved.log.stamp.token_digest == self._token_digest or saved.keys() == values.keys()
        return saved if has_same_access and self.saved.is_newer_than(values, stamp) else None

    def save(
        self,
        values: dict[str, MirroredValue],
        changed: Iterable[str],
        stamp: Stamp,
        deletions: Deletions = (),
        erased_versions: Iterable[tuple[str, str]] = (),
    ) -> None:
        """Save what is newer in `values`, which the caller must not change afterwards."""
        self.saved.note_changes(changed, deletions)
        self._erased_versions.update(erased_versions)
        if stamp.current_at_s > -inf:  # An unconfirmed state may have come from another token.
            stamp = replace(stamp, token_digest=self._token_digest)
        deadline_s = monotonic() + LOCK_WAIT_S
        try:
            while not self._try_to_save(values, stamp):
                if monotonic() > deadline_s:
                    raise TimeoutError("another process holds its lock")
                unpatched("time", "sleep")(LOCK_POLL_S)
        except OSError as error:
            if not self.is_failing:
                log.warning("Cannot write the cache file %s: %s. The mirror keeps running.", self._path, error)
            self.is_failing = True
            self.saved.discard_changes_except(values.keys() | self.saved.log.values.keys())
        else:
            self._has_saved, self.is_failing = True, False

    def _try_to_save(self, values: dict[str, MirroredValue], stamp: Stamp) -> bool:
        """Return False if another process is writing the file or has just replaced it."""
        try:
            file = self._open("r+b")
        except FileNotFoundError:
            return self._try_to_create(values, stamp)
        with file:
            with suppress(DamagedLog, ForeignLog):
                self.saved.read(file.fileno())
                # The first comparison covers every key, so it must not happen under the lock.
                if self.saved.changes_to_save(values, stamp) is None and self._has_saved and not self._erased_versions:
                    return True
            with _try_lock(file.fileno()) as is_locked:
                if not (is_locked and os.path.samestat(os.fstat(file.fileno()), self._path.stat())):
                    return False
                self._update(file, values, stamp)
        return True

    def _try_to_create(self, values: dict[str, MirroredValue], stamp: Stamp) -> bool:
        directory = os.open(self._path.resolve().parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            with _try_lock(directory) as is_locked:
                if not is_locked or self._path.exists():
                    return False
                self.saved.reset(values, stamp)
                self._rewrite()
        finally:
            os.close(directory)
        return True

    def _update(self, file: IO[bytes], values: dict[str, MirroredValue], stamp: Stamp) -> None:
        saved, descriptor = self.saved, file.fileno()
        try:
            saved.read(descriptor)
        except (DamagedLog, ForeignLog) as error:
            if isinstance(error, ForeignLog) and self._has_saved:
                if self._reclaimed_at_s == -inf:
                    log.warning("Conflicting cache file %s: %s. Give each mirror its own file.", self._path, error)
                if not saved.changed_here and self._now_s() < self._reclaimed_at_s + RECLAIM_INTERVAL_S:
                    return
                self._reclaimed_at_s = self._now_s()
            saved.reset(values, stamp)
            self._rewrite()
            return
        if not self._has_saved:
            output_files.remove_leftovers(self._path)
        if stat.S_IMODE(os.fstat(descriptor).st_mode) != MODE:
            os.fchmod(descriptor, MODE)
        if saved.log.needs_compaction and self.is_failing:  # The file must not grow while compactions fail.
            self._rewrite()
        elif (changes := saved.changes_to_save(values, stamp)) is not None:
            is_other_token = saved.log.stamp.token_digest != stamp.token_digest
            if is_other_token and saved.log.values.keys() - values.keys() - changes.keys():
                stamp = replace(stamp, token_digest=b"")
            saved.append(descriptor, changes, stamp)
            output_files.sync_content(file)
            saved.log.mark_synced(descriptor)
            if saved.log.needs_compaction:
                self._rewrite()
        if self._erased_versions:
            self._rewrite()

    def _rewrite(self) -> None:
        for key in self._erased_versions.keys() & self.saved.log.values.keys():
            drop_erased_values(self.saved.log.values[key], self._erased_versions[key])
        output_files.remove_leftovers(self._path)
        with output_files.replacing(self._path, MODE) as file:
            self.saved.log.rewrite(file.fileno())
        self._erased_versions.clear()

    def _open(self, mode: str) -> IO[bytes]:
        if self._path.lstat().st_uid not in (0, os.geteuid()):  # A symbolic link could redirect the next save.
            raise OSError("it belongs to another user")
        _require_own_file(self._path.stat())
        file = open(self._path, mode, 0, opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK))  # noqa: SIM115
        try:
            _require_own_file(os.fstat(file.fileno()))
        except OSError:
            file.close()
            raise
        return file


def _require_own_file(status: os.stat_result) -> None:
    if not stat.S_ISREG(status.st_mode):
        raise OSError("it is not a regular file")
    if status.st_uid != os.geteuid():
        raise OSError("it belongs to another user")


@contextmanager
def _try_lock(descriptor: int) -> Iterator[bool]:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        yield False
        return
    try:
        yield True
    finally:
        fcntl.flock(descriptor, fcntl.LOCK_UN)  # Closing would not release it if the process has forked meanwhile.
