"""Implements `kvstore backup create-key`, which writes a new encryption key to a file."""

from __future__ import annotations

from pathlib import Path

from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.terminal.output import note, show_fields
from kvstore.tools.backup.encryption import create_key_file


def create_key(path: Path, output: str | None) -> None:
    """Create a key file and print its path. Raises CommandFailed if the file exists or cannot be written."""
    try:
        create_key_file(path)
    except FileExistsError:
        raise CommandFailed(
            f"File exists: {path} was not replaced, because backups may depend on it. Choose another name",
            ExitCode.USAGE,
        ) from None
    except OSError as error:
        raise CommandFailed(f"Cannot write the encryption key file {path}: {error.strerror}") from None
    note("kvstore: keep a copy of this key apart from the backups, because they cannot be restored without it")
    show_fields({"file": str(path)}, output)
