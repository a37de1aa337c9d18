"""Implements `kvstore backup check`, which verifies a backup file without a cluster."""

from __future__ import annotations

from pathlib import Path

from kvstore.cli.common.backups.files import backup_errors_as_failures, check_backups, summarize_backup
from kvstore.cli.common.terminal.output import show_fields
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.tools.backup.chain import load_chain
from kvstore.tools.backup.encryption import EncryptionKey
from kvstore.tools.backup.file import Backup, BackupError


def check_backup(path: Path, key: EncryptionKey | None, output: str | None) -> None:
    """Verify a backup and the backups that it builds on, and print a summary. Raises CommandFailed if one is corrupt.

    A missing base backup is not an error. The summary then reports that the backup is not restorable.
    """
    with backup_errors_as_failures(), ProgressDisplay() as progress:
        backup = load_chain([path], key)[-1] if path.is_dir() else Backup(path, key)
        check_backups([backup], progress)
        try:
            bases = load_chain([backup.path], key)[:-1]
        except BackupError as missing:
            bases = []
            progress.print_line(f"kvstore: this incremental backup cannot be restored by itself: {missing}")
        check_backups(bases, progress)
    is_restorable = bool(bases) or not backup.header.base
    show_fields({**summarize_backup(backup), "sound": True, "restorable": is_restorable}, output)
