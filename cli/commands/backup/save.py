"""Makes a backup: into a file, into a folder that rotates, or again and again."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from kvstore.backends.cluster.nodes import Nodes
from kvstore.cli.common import signals
from kvstore.cli.common.backup_files import checking, described, failures_told
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.output import note, show_fields
from kvstore.cli.common.progress import ProgressDisplay
from kvstore.cluster.runtime.clock import SystemClock
from kvstore.errors import KvstoreError
from kvstore.tools.backup import rotation
from kvstore.tools.backup.chain import LENGTH_MAX, chain_entries, differences, find_backups, load_chain
from kvstore.tools.backup.file import Backup, BackupError, BackupHeader, BackupWriter, omitted_by_prefix
from kvstore.tools.backup.snapshot_client import SnapshotDownload

ATTEMPTS = 12
"""One change of members goes through five epochs, and each may end a snapshot."""
RETRY_S = 60.0
PathAt = Callable[[int], Path]
"""Where the backup of that moment goes."""


class _OfAnotherCluster(CommandFailed):
    """What a backup was to build on."""


def into_file(choices: CliOptions, path: Path, since: Path | None) -> None:
    """Raises CommandFailed, KvstoreError."""
    show_fields(described(_save(choices, lambda _: path, since)), choices.output)


def into_folder(choices: CliOptions, folder: Path, keep: int, since: Path | None) -> None:
    """Raises the same, and has removed nothing then."""
    with failures_told(), rotation.lock_directory(folder):
        save = partial(_save, choices, lambda moment_ms: folder / rotation.file_name(moment_ms))
        if since is None or not since.samefile(folder):
            backup = save(since)
        else:
            try:
                backup = save(since if rotation.can_build_on(folder, keep) else None)
            except _OfAnotherCluster:  # as after a restore: a schedule must go on
                backup = save(None)
        gone = rotation.rotate(folder, backup, keep)
    show_fields({**described(backup), "removed": [path.name for path in gone]}, choices.output)


def repeat(make: Callable[[], None], folder: Path, every_s: float) -> None:
    """Counts from the folder's newest, or restarts would push all older ones out."""
    while True:
        for newest in find_backups(folder.glob(rotation.PATTERN))[-1:]:
            age_s = max(0, SystemClock().wall_ms() - newest.header.moment_ms) / 1000
            time.sleep(max(0, every_s - age_s))
        try:
            make()
            sys.stdout.flush()
        except (CommandFailed, KvstoreError) as error:
            note(f"kvstore: no backup was made, and it will be tried again: {error}")
            time.sleep(min(every_s, RETRY_S))


def _save(choices: CliOptions, path_at: PathAt, since: Path | None) -> Backup:
    async def save(chain: Sequence[Backup]) -> Backup:
        async with Nodes(choices.endpoints, choices.credentials) as nodes:
            return await save_snapshot(nodes, path_at, chain, progress)

    with failures_told(), ProgressDisplay() as progress:
        return signals.run(save(load_chain([since]) if since else []))


async def save_snapshot(
    nodes: Nodes, path_at: PathAt, chain: Sequence[Backup], progress: ProgressDisplay, prefix: str = ""
) -> Backup:
    """Saves what has changed since the chain, if any. Raises KvstoreError, BackupError, OSError."""
    for _ in range(ATTEMPTS - 1):
        try:
            return await _write(nodes, path_at, chain, progress, prefix)
        except KvstoreError as error:
            if error.code != "snapshot-gone":
                raise
            progress.print_line("members have restarted or changed; beginning anew, at a later moment")
    return await _write(nodes, path_at, chain, progress, prefix)


async def _write(
    nodes: Nodes, path_at: PathAt, chain: Sequence[Backup], progress: ProgressDisplay, prefix: str
) -> Backup:
    def show(share: float) -> None:
        progress.show(f"backup: {share:.0%}, {writer.trailer.keys:,} keys", share, 1)

    async with SnapshotDownload(nodes) as reading:
        snapshot = reading.snapshot
        path = path_at(reading.snapshot.moment_ms)
        base = _base(chain, path, snapshot.cluster_id)
        with BackupWriter(path, BackupHeader(snapshot.name, snapshot.moment_ms, snapshot.cluster_id, *base)) as writer:
            async for entry in differences(chain_entries(chain), reading.entries(show)):
                if entry.key.startswith(prefix.encode()):
                    writer.add(entry)
            writer.trailer.omitted = (*sorted(reading.omitted), *omitted_by_prefix(prefix))
            backup = writer.finish(checking(progress, path))
        reading.is_saved = not prefix
    return backup


def _base(chain: Sequence[Backup], path: Path, cluster_id: str) -> tuple[str, bytes]:
    """See BackupHeader."""
    if not chain:
        return "", b""
    if path.exists() and any(path.samefile(one.path) for one in chain):
        raise BackupError(f"{path} would replace what it builds on, and nothing was written; take another name")
    if chain[-1].header.cluster_id != cluster_id:
        words = f"{chain[-1].path} is of another cluster, and nothing was written; leave --since out"
        raise _OfAnotherCluster(words, ExitCode.USAGE)
    if len(chain) >= LENGTH_MAX:
        raise BackupError(f"{LENGTH_MAX} backups build on each other, and nothing was written; leave --since out")
    return chain[-1].header.name, os.fsencode(chain[-1].path.resolve())
