"""Helpers that `backup`, `restore` and `copy` share for verifying backup files and reporting on them."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from kvstore.api.failures.error_mapping import rfc3339
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.terminal.output import note
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.errors import KvstoreError
from kvstore.output_files import NotSynced
from kvstore.tools.backup.completeness import lost_data
from kvstore.tools.backup.file import Backup, BackupError, CorruptBackup, OnProgress


@contextmanager
def backup_errors_as_failures() -> Iterator[None]:
    """Turn an error about a backup file, or about a node that is too old for backups, into CommandFailed."""
    try:
        yield
    except KvstoreError as error:
        if error.status != 404:
            raise
        message = "The node does not support backups. Upgrade the node, and use `kvstore export` until then."
        raise CommandFailed(message, ExitCode.CONDITION_FAILED) from None
    except BackupError as error:
        code = ExitCode.VIOLATION if isinstance(error, CorruptBackup) else ExitCode.USAGE
        raise CommandFailed(str(error), code) from None
    except NotSynced:
        raise
    except OSError as error:
        message = f"Cannot read or write {error.filename or 'the backup'}: {error.strerror}; no file was replaced"
        raise CommandFailed(message) from None


def check_backups(backups: Iterable[Backup], progress: ProgressDisplay) -> None:
    """Verify the backup files and load their totals. Raises BackupError or OSError."""
    for backup in backups:
        backup.check(check_progress(progress, backup.path))


def check_progress(progress: ProgressDisplay, path: Path) -> OnProgress:
    """Return a callback that shows how much of a backup file has been verified."""
    return lambda fraction: progress.show(f"checking {path.name}: {fraction:.0%}", fraction, 1)


def require_complete(backup: Backup, outcome: str) -> None:
    """Raise CommandFailed if a verified backup omits data. `outcome` says what has happened to the data."""
    if omitted := lost_data(backup.trailer.omitted):
        raise CommandFailed(
            f"Incomplete backup: {backup.path.name} lacks {'; and '.join(omitted)}. {outcome} "
            "To accept an incomplete backup, pass --allow-incomplete.",
            ExitCode.VIOLATION,
        )


def summarize_backup(backup: Backup) -> dict[str, object]:
    """Return the output fields for a backup, and print a warning for each kind of data that the backup omits.

    The backup must have been read to its end, because its totals are stored there.
    """
    header = backup.header
    trailer = backup.trailer
    for omission in trailer.omitted:
        note(f"kvstore: the backup {backup.path.name} lacks {omission}")
    fields: dict[str, object] = {"file": str(backup.path), "moment": rfc3339(header.moment_ms), "keys": trailer.keys}
    if header.base:
        fields |= {"since": header.base_file.decode(errors="replace"), "deleted": trailer.deleted}
    fields["bytes"] = backup.size
    if trailer.omitted:
        fields["lacks"] = list(trailer.omitted)
    if backup.is_encrypted:
        fields["encrypted"] = True
    return fields
