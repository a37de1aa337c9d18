"""The `--encryption-key-file` option of `backup`, `restore` and `copy`, and the loading of the key that it names."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import click

from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.options import option

if TYPE_CHECKING:
    from kvstore.tools.backup.encryption import EncryptionKey

encryption_key_option = option(
    "--encryption-key-file",
    metavar="FILE",
    help="File that contains the key for encrypted backups. Create one with `kvstore backup create-key FILE`.",
)


def load_encryption_key(file: str | None, credential_files: Mapping[str, str]) -> EncryptionKey | None:
    """Return the key in the named file, or None if no file is named.

    Raises CommandFailed if the file is unusable. Raises UsageError if an encryption key is among the TLS keys in
    `credential_files`, because the backup would otherwise be written without encryption.
    """
    # These modules are imported here so that `--help` starts faster.
    from kvstore.api.text_files import redact_path  # noqa: PLC0415
    from kvstore.api.text_values import strip_quotes  # noqa: PLC0415
    from kvstore.tools.backup.encryption import read_key_file  # noqa: PLC0415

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
    from kvstore.tools.backup.encryption import read_key_file  # noqa: PLC0415 - `--help` starts faster without it

    path = os.path.expanduser(file)
    try:
        return os.path.isfile(path) and bool(read_key_file(Path(path)))  # Reading a pipe would consume its content.
    except (OSError, ValueError):
        return False
