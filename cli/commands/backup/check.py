"""Implements `kvstore backup check`, which verifies a backup file without a cluster."""

from pathlib import Path

from kvstore.cli.common.backups.files import (
    backup_errors_as_failures,
    check_backups,
    require_complete,
    summarize_backup,
)
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.terminal.output import show_fields
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.tools.backup.chain import load_chain
from kvstore.tools.backup.encryption import EncryptionKey
from kvstore.tools.backup.file import Backup, BackupError


def check_backup(path: Path, key: EncryptionKey | None, output: str | None, *, allow_incomplete: bool) -> None:
    """Verify a backup and the backups that it builds on, and print a summary.

    Raises CommandFailed if one is corrupt or missing, or if the backup omits data.
    """
    missing_base = None
    with backup_errors_as_failures(), ProgressDisplay() as progress:
        backup = load_chain([path], key)[-1] if path.is_dir() else Backup(path, key)
        check_backups([backup], progress)
        try:
            bases = load_chain([backup.path], key)[:-1]
        except BackupError as missing:
            bases = []
            missing_base = f"This incremental backup cannot be restored by itself: {missing}"
        check_backups(bases, progress)
    show_fields({**summarize_backup(backup), "sound": True, "restorable": not missing_base}, output)
    if missing_base:
        raise CommandFailed(missing_base, ExitCode.VIOLATION)
    if not allow_incomplete:
        require_complete(backup, "The file is not corrupt.")
