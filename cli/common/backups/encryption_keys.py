"""Creates and loads the key file that `--encryption-key-file` names."""

import os
from collections.abc import Mapping
from pathlib import Path

import click

from kvstore.api.parsers.text_files import redact_path
from kvstore.api.parsers.text_values import strip_quotes
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.terminal.output import note, show_fields
from kvstore.tools.backup.encryption import EncryptionKey, create_key_file, read_key_file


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


def load_encryption_key(file: str | None, credential_files: Mapping[str, str]) -> EncryptionKey | None:
    """Return the key in the named file, or None if no file is named.

    Raises CommandFailed if the file is unusable. Raises UsageError if an encryption key is among the TLS keys in
    `credential_files`, because the backup would otherwise be written without encryption.
    """
    if file is None:
        tls_keys = [credential_files.get(name, "") for name in ("key", "from_key", "to_key")]
        if any(map(_is_encryption_key, [*tls_keys, os.environ.get("KVSTORE_KEY", "")])):
            raise click.UsageError(
                "--key and KVSTORE_KEY name the private key of a TLS certificate. "
                "Pass the encryption key of a backup with --encryption-key-file."
            )
        return None
    if not (file := strip_quotes(file)):
        raise click.UsageError("The path of the encryption key file is empty.")
    try:
        return read_key_file(Path(os.path.expanduser(file)))
    except OSError as error:
        message = f"Cannot read the encryption key file {redact_path(file)}: {error.strerror}"
    except ValueError as error:
        message = f"Invalid encryption key file {redact_path(file)}: {error}"
    raise CommandFailed(
        f"{message}. Nothing was written. Pass the path of a file that `kvstore backup create-key` has created",
        ExitCode.USAGE,
    )


def _is_encryption_key(file: str) -> bool:
    path = os.path.expanduser(file)
    try:
        return os.path.isfile(path) and bool(read_key_file(Path(path)))  # Reading a pipe would consume its content.
    except OSError, ValueError:
        return False
