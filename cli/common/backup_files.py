"""What all commands do with the files of backups: check them, show them, and say what is wrong with them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from kvstore.api.error_mapping import rfc3339
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.output import note, show_fields
from kvstore.cli.common.progress import ProgressDisplay
from kvstore.errors import KvstoreError
from kvstore.tools.backup.chain import load_chain
from kvstore.tools.backup.file import Backup, BackupError, CorruptBackup, OnProgress


@contextmanager
def failures_told() -> Iterator[None]:
    """What is wrong with files, or with the nodes' version, becomes CommandFailed."""
    try:
        yield
    except KvstoreError as error:
        if error.status != 404:
            raise
        words = "the node that answered knows no backups: upgrade it, and use `kvstore export` until then"
        raise CommandFailed(words, ExitCode.CONDITION_FAILED) from None
    except BackupError as error:
        raise CommandFailed(
            str(error), ExitCode.VIOLATION if isinstance(error, CorruptBackup) else ExitCode.USAGE
        ) from None
    except OSError as error:
        raise CommandFailed(f"{error.filename or 'the backup'}: {error.strerror}; no file was replaced") from None


def checking(progress: ProgressDisplay, path: Path) -> OnProgress:
    """Shows how far that is."""
    return lambda share: progress.show(f"checking {path.name}: {share:.0%}", share, 1)


def described(backup: Backup) -> dict[str, object]:
    """Of one that was read to its end; warns of what it lacks."""
    head = backup.header
    tail = backup.trailer
    for what in tail.omitted:
        note(f"kvstore: {backup.path.name} lacks {what}")
    changes = {"since": head.base_file.decode(errors="replace"), "deleted": tail.deleted} if head.base else {}
    lacks = {"lacks": list(tail.omitted)} if tail.omitted else {}
    moment = rfc3339(head.moment_ms)
    return {"file": str(backup.path), "moment": moment, "keys": tail.keys, **changes, "bytes": backup.size, **lacks}


def check(path: Path, output: str | None) -> None:
    """With those that it builds on, if they are found. Raises CommandFailed."""
    with failures_told(), ProgressDisplay() as progress:
        backup = load_chain([path])[-1] if path.is_dir() else Backup(path)
        backup.check(checking(progress, backup.path))
        try:
            bases = load_chain([backup.path])[:-1]
        except BackupError as missing:
            bases = []
            progress.print_line(f"kvstore: it can't be restored alone: {missing}")
        for base in bases:
            base.check(checking(progress, base.path))
    show_fields({**described(backup), "sound": True, "restorable": bool(bases) or not backup.header.base}, output)
