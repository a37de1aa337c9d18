"""Keeps the newest backups in a directory and deletes older ones, for `kvstore backup --to DIR`.

A backup is deleted only if it has a generated file name and belongs to the same cluster as the newest backup. An
encrypted backup is deleted only if it has the same key as the newest backup, so that a job that runs with the wrong
key file cannot replace the backups that its owner can decrypt.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from kvstore.api.failures.error_mapping import rfc3339
from kvstore.process.platforms import IS_POSIX
from kvstore.storage.file_modes import make_private_directory
from kvstore.tools.backup import file_locks
from kvstore.tools.backup.chain import LENGTH_MAX, find_backups, load_chain
from kvstore.tools.backup.completeness import lost_data
from kvstore.tools.backup.encryption import EncryptionKey
from kvstore.tools.backup.file import PARTIAL_SUFFIX, SUFFIX, Backup, BackupError, KeyMismatch

PATTERN = f"kvstore-*Z{SUFFIX}"
DAY_MS = 86_400_000


def file_name(moment_ms: int) -> str:
    """Return the generated file name for a backup taken at the given time. The names sort chronologically."""
    return f"kvstore-{rfc3339(moment_ms).replace('-', '').replace(':', '')}{SUFFIX}"


@contextmanager
def lock_directory(directory: Path) -> Iterator[None]:
    """Create the backup directory, wait for an exclusive lock on it, and delete unfinished backup files.

    Such files remain when a backup process is killed. Raises OSError if the directory cannot be created or opened.
    """
    make_private_directory(directory)
    if not IS_POSIX:  # Windows cannot lock a directory, so an unfinished file may belong to a running backup
        yield
        return
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        file_locks.lock(descriptor)  # This has no effect on network file systems that cannot lock directories.
        for leftover in directory.glob(f".{PATTERN}.*{PARTIAL_SUFFIX}"):
            leftover.unlink()
        yield
    finally:
        os.close(descriptor)


def refuse_missing_key(directory: Path, key: EncryptionKey | None) -> None:
    """Raise KeyMismatch if there is no key although the newest generated backup in the directory is encrypted.

    A scheduled job that has lost its key setting must not continue with unencrypted backups.
    """
    backups = find_backups(directory.glob(PATTERN))
    if key is None and backups and backups[-1].is_encrypted:
        raise KeyMismatch(
            f"Missing encryption key: the newest backup in {directory} is encrypted. Nothing was written. "
            "Pass the key with --encryption-key-file, or use another directory for unencrypted backups"
        )


def with_other_key(directory: Path, key: EncryptionKey | None) -> list[Path]:
    """Return the paths of the generated backups in the directory that are encrypted, and that `key` does not open."""
    paths = []
    for backup in find_backups(directory.glob(PATTERN), key):
        try:
            if backup.is_encrypted:
                backup.check_key()
        except BackupError, OSError:
            paths.append(backup.path)
    return paths


def can_build_on(directory: Path, keep: int, key: EncryptionKey | None = None) -> bool:
    """Return True if the next backup in the directory can be incremental.

    The newest backup and the backups that it builds on must be intact, and there must be fewer than `keep` of them.
    Otherwise that chain would grow forever, and none of its files could be deleted. They must also have the same
    encryption key as the next backup. Raises OSError if a file cannot be read.
    """
    try:
        for link in (chain := load_chain([directory], key)):
            link.check(lambda _: None)
    except BackupError:
        return False
    return len(chain) < min(keep, LENGTH_MAX)


def rotate(
    directory: Path,
    newest: Backup,
    keep: int,
    key: EncryptionKey | None = None,
    keep_days: int = 0,
    *,
    allow_incomplete: bool = False,
) -> list[Path]:
    """Delete all but the newest `keep` backups and those of the last `keep_days` days, and return the deleted paths.

    A backup is kept as long as another backup in the directory builds on it. Encrypted backups that `key` does not
    open are neither deleted nor counted. Raises OSError.
    """
    others = [backup for backup in find_backups(directory.iterdir()) if backup.header != newest.header]
    unreadable = with_other_key(directory, key)
    own = [
        backup
        for backup in others
        if backup.path.match(PATTERN)
        and backup.header.cluster_id == newest.header.cluster_id
        and backup.path not in unreadable
    ]
    # An empty backup must not push out backups that have keys, because the cluster may have lost its data.
    if not newest.header.base and not newest.trailer.keys:
        own = [backup for backup in own if _is_empty(backup, key)]
    # An incomplete backup must not push out complete ones. A job that retries it must not fill the disk either.
    if lost_data(newest.trailer.omitted) and not allow_incomplete:
        own, keep_days = [backup for backup in own if _is_incomplete(backup, key)], 0
    removed = []
    for old in own[::-1][keep - 1 :]:
        if keep_days and newest.header.moment_ms - old.header.moment_ms < keep_days * DAY_MS:
            continue
        if all(backup.header.base != old.header.name for backup in (*others, newest)):
            old.path.unlink()
            others.remove(old)
            removed.append(old.path)
    return removed


def _is_incomplete(backup: Backup, key: EncryptionKey | None) -> bool:
    with suppress(BackupError):
        (opened := Backup(backup.path, key if backup.is_encrypted else None)).check(lambda _: None)
        return bool(lost_data(opened.trailer.omitted))
    return False


def _is_empty(backup: Backup, key: EncryptionKey | None) -> bool:
    with suppress(BackupError):
        entries = Backup(backup.path, key if backup.is_encrypted else None).entries()
        return not backup.header.base and not any(entry.is_user_value for entry in entries)
    return False
