"""Saves a backup of a cluster to a file or to a rotating directory, either once or periodically."""

import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from kvstore.backends.cluster.bulk_nodes import BulkNodes
from kvstore.cli.common import signals
from kvstore.cli.common.backups.files import backup_errors_as_failures, require_complete, summarize_backup
from kvstore.cli.common.backups.snapshot import BaseFromOtherCluster, PathForTime, save_snapshot
from kvstore.cli.common.errors import CommandFailed
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.terminal.output import note, show_fields
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.cluster.runtime.clock import SystemClock
from kvstore.errors import KvstoreError
from kvstore.tools.backup import rotation
from kvstore.tools.backup.chain import find_backups, load_chain
from kvstore.tools.backup.encryption import EncryptionKey
from kvstore.tools.backup.file import Backup

RETRY_S = 60.0
"""The delay before a failed periodic backup is retried, so that a short outage does not cost a whole interval."""


def save_to_file(
    options: CliOptions, path: Path, since: Path | None, key: EncryptionKey | None, allow_incomplete: bool
) -> None:
    """Save a backup to `path` and print its summary. Raises CommandFailed or KvstoreError on failure."""
    backup = _save(options, key, allow_incomplete, lambda _: path, since)
    show_fields(summarize_backup(backup), options.output)
    if not allow_incomplete:
        require_complete(backup, "The file was saved.")


def save_to_directory(
    options: CliOptions,
    directory: Path,
    keep: int,
    keep_days: int,
    since: Path | None,
    key: EncryptionKey | None,
    allow_incomplete: bool,
) -> None:
    """Save a timestamped backup in a directory, delete old backups as rotation.rotate() describes, and print a summary.

    If the backup fails, this raises CommandFailed or KvstoreError and deletes no complete backup.
    """
    with backup_errors_as_failures(), rotation.lock_directory(directory):
        rotation.refuse_missing_key(directory, key)
        save = partial(
            _save, options, key, allow_incomplete, lambda moment_ms: directory / rotation.file_name(moment_ms)
        )
        if since is None or not since.samefile(directory):
            backup = save(since)
        else:
            try:
                backup = save(since if rotation.can_build_on(directory, keep, key) else None)
            except BaseFromOtherCluster:  # Scheduled backups must continue after a restore into a new cluster.
                backup = save(None)
        removed = rotation.rotate(directory, backup, keep, key, keep_days, allow_incomplete=allow_incomplete)
        if kept := rotation.with_other_key(directory, key):
            note(
                f"kvstore: backups that are encrypted with another key are never deleted; {directory} has "
                f"{len(kept)}, of which the newest is {kept[-1].name}"
            )
    show_fields({**summarize_backup(backup), "removed": [path.name for path in removed]}, options.output)
    if not allow_incomplete:
        require_complete(backup, "The file was saved, and no complete backup was deleted.")


def repeat_forever(
    take_backup: Callable[[], None], directory: Path, interval_s: float, key: EncryptionKey | None
) -> None:
    """Take a backup whenever the newest backup in the directory is `interval_s` seconds old.

    The command does not simply take a backup each time it starts. Only the newest few backups are kept, so frequent
    restarts would then delete all older ones.
    """
    with backup_errors_as_failures():
        rotation.refuse_missing_key(directory, key)  # A retry cannot fix this error, so it ends the command.
    while True:
        for newest in find_backups(directory.glob(rotation.PATTERN))[-1:]:
            age_s = max(0, SystemClock().wall_ms() - newest.header.moment_ms) / 1000
            time.sleep(max(0, interval_s - age_s))
        try:
            take_backup()
            sys.stdout.flush()
        except (CommandFailed, KvstoreError) as error:
            note(f"kvstore: the backup failed and will be retried: {error}")
            time.sleep(min(interval_s, RETRY_S))


def _save(
    options: CliOptions,
    key: EncryptionKey | None,
    allow_incomplete: bool,
    path_for_time: PathForTime,
    since: Path | None,
) -> Backup:
    async def save(base_chain: Sequence[Backup]) -> Backup:
        async with BulkNodes(options.endpoints, options.credentials) as nodes:
            return await save_snapshot(
                nodes, path_for_time, base_chain, progress, key=key, allow_incomplete=allow_incomplete
            )

    with backup_errors_as_failures(), ProgressDisplay() as progress:
        return signals.run(save(load_chain([since], key) if since else []))
