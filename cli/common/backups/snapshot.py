"""Takes a snapshot of a cluster and writes it to a backup file. Both `backup` and `copy` use this module."""

import os
from collections.abc import Callable, Sequence
from pathlib import Path

from kvstore.backends.cluster.nodes import Nodes
from kvstore.cli.common.backups.files import check_progress
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.errors import KvstoreError
from kvstore.tools.backup.chain import LENGTH_MAX, chain_entries, differences
from kvstore.tools.backup.completeness import lost_data
from kvstore.tools.backup.encryption import EncryptionKey
from kvstore.tools.backup.file import Backup, BackupError, BackupHeader, BackupWriter
from kvstore.tools.backup.snapshot_client import SnapshotDownload

SNAPSHOT_ATTEMPTS = 12
"""How many snapshots to try for one backup.

A membership change goes through five phases, and each may invalidate a snapshot that is being downloaded.
"""

PathForTime = Callable[[int], Path]
"""A function that returns the backup file's path, given the snapshot's Unix time in milliseconds."""


class BaseFromOtherCluster(CommandFailed):
    """Raised when the base of an incremental backup was taken from a different cluster."""


async def save_snapshot(
    nodes: Nodes,
    path_for_time: PathForTime,
    base_chain: Sequence[Backup],
    progress: ProgressDisplay,
    prefix: str = "",
    key: EncryptionKey | None = None,
    *,
    allow_incomplete: bool = False,
) -> Backup:
    """Write a snapshot of the cluster to a backup file, and start over if the snapshot becomes invalid.

    Args:
        nodes: The HTTP client for the cluster.
        path_for_time: The function that chooses the file's path.
        base_chain: For an incremental backup, the backups that it builds on, oldest first. Empty for a full backup.
        progress: The display for progress and notices.
        prefix: Save only the keys that start with this prefix.
        key: The key with which to encrypt the file, or None for an unencrypted file.
        allow_incomplete: Whether a backup that omits data counts for the nodes' last-backup metric.

    Raises:
        KvstoreError: A request to the cluster failed.
        BackupError: The base backups are corrupt or cannot be extended.
        BaseFromOtherCluster: The base backups belong to another cluster.
        OSError: A file could not be read or written.
    """

    async def attempt() -> Backup:
        def show_progress(fraction: float) -> None:
            progress.show(f"backup: {fraction:.0%}, {writer.trailer.keys:,} keys", fraction, 1)

        async with SnapshotDownload(nodes) as download:
            snapshot = download.snapshot
            path = path_for_time(snapshot.moment_ms)
            base = _base_reference(base_chain, path, snapshot.cluster_id)
            header = BackupHeader(snapshot.name, snapshot.moment_ms, snapshot.cluster_id, *base, n=snapshot.n)
            with BackupWriter(path, header, key, prefix) as writer:
                async for block in differences(chain_entries(base_chain), download.blocks(show_progress)):
                    writer.add_block(block)
                writer.trailer.omitted = tuple(sorted(download.omitted))
                backup = writer.finish(check_progress(progress, path))
            download.is_saved = not prefix and (allow_incomplete or not lost_data(download.omitted))
        return backup

    for _ in range(SNAPSHOT_ATTEMPTS - 1):
        try:
            return await attempt()
        except KvstoreError as error:
            if error.code != "snapshot-gone":
                raise
            progress.print_line("a node restarted or the membership changed; restarting the backup with a new snapshot")
    return await attempt()


def _base_reference(base_chain: Sequence[Backup], path: Path, cluster_id: str) -> tuple[str, bytes]:
    """Check that a new incremental backup at `path` can build on the existing backups in `base_chain`.

    Return the id and the path of the newest of those backups. Both are empty for a full backup.
    """
    if not base_chain:
        return "", b""
    if path.exists() and any(path.samefile(base.path) for base in base_chain):
        raise BackupError(
            f"Cannot overwrite {path}, because the new incremental backup builds on it. Nothing was written. "
            "Choose another file name."
        )
    if base_chain[-1].header.cluster_id != cluster_id:
        raise BaseFromOtherCluster(
            f"Invalid base backup: {base_chain[-1].path} was taken from another cluster. Nothing was written. "
            "Omit --since to take a full backup.",
            ExitCode.USAGE,
        )
    if len(base_chain) >= LENGTH_MAX:
        raise BackupError(
            f"Too many incremental backups: a chain is limited to {LENGTH_MAX} files. Nothing was written. "
            "Omit --since to take a full backup."
        )
    return base_chain[-1].header.name, os.fsencode(base_chain[-1].path.resolve())
