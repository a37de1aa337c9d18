"""Writes keys as JSON Lines, to a file or to standard output.

Each line is an object with these fields, in this order:

    key             The key without the prefix of the export.
    value           The value, if it is valid UTF-8. Any other value is in `value_base64` instead.
    content_type    The content type, unless it is the default.
    expires_at      The expiry time in UTC, if the value has one.

The output is ASCII, with JSON escapes for all other characters, so no locale or shell can change it. Later releases
must be able to import it.
"""

from __future__ import annotations

import gzip
import io
import json
import os
import secrets
import stat
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from itertools import starmap
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from kvstore.api.limits import DEFAULT_CONTENT_TYPE
from kvstore.api.paths import value_fields
from kvstore.api.platforms import IS_POSIX
from kvstore.cli.commands.export.source import ReadPages, open_source
from kvstore.cli.common.connect import without_creating_file
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.value_files import refuse_to_overwrite_store
from kvstore.cli.common.terminal.interruptible_output import InterruptibleOutput
from kvstore.cli.common.terminal.output import show_fields
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.cli.common.transfer.export_format import StoredValue
from kvstore.cli.common.transfer.run import run_transfer

if TYPE_CHECKING:
    from kvstore.client.async_client import AsyncClient

SUFFIXES = (".jsonl", ".ndjson", ".jsonl.gz", ".ndjson.gz")
"""The endings of a name for which `export` writes one file instead of a directory."""
GZIP_LEVEL = 6
"""The default level of the gzip program. Python's default is several times slower, and saves little more."""


def export_json_lines(target: str, options: CliOptions, snapshot: bool, settings: dict[str, Any]) -> ExitCode:
    """Export to a file, or to standard output for `-`. `settings` are those of `run_transfer()`."""
    is_stream = target == "-" or (os.path.exists(target) and not os.path.isfile(target))
    state = "The output is incomplete." if is_stream else f"{target} was not changed."
    if not is_stream:
        refuse_to_overwrite_store(Path(target))

    def cannot_write(error: OSError) -> CommandFailed:
        return CommandFailed(f"Cannot write to {target}: {error.strerror}. {state}")

    try:  # Opening a named pipe blocks until it has a reader, and in the coroutine Ctrl-C could not interrupt that.
        destination = _open_stream(target) if is_stream else _replacing(Path(target))
    except OSError as error:
        raise cannot_write(error) from error

    async def export(client: AsyncClient, prefix: str, _: int, progress: ProgressDisplay) -> int:
        # The temporary file is created in the coroutine, so that Ctrl-C removes it.
        try:
            with destination as file, _encoder(target, file) as out:
                async with open_source(client, prefix, snapshot) as pages:
                    return await _write_keys(out, pages, progress)
        except OSError as error:
            raise cannot_write(error) from error

    with without_creating_file(options) as source_options:
        count = run_transfer("export", source_options, export, describe_state=lambda: state, **settings)
    if not is_stream:
        show_fields({"written": count}, options.output)
    return ExitCode.DONE


async def _write_keys(file: IO[bytes] | gzip.GzipFile, pages: ReadPages, progress: ProgressDisplay) -> int:
    count = 0
    async for page in pages(True):
        file.writelines(starmap(_line_for, page))
        file.flush()
        count += len(page)
        progress.show(f"export: {count:,} keys written", count, None)
    progress.show(f"export: {count:,} keys written", count, count)
    return count


def _line_for(key: str, stored: StoredValue) -> bytes:
    fields = {"key": key, **value_fields(stored.value)}
    if stored.content_type != DEFAULT_CONTENT_TYPE:
        fields["content_type"] = stored.content_type
    if stored.expires_at is not None:
        fields["expires_at"] = stored.expires_at.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    return json.dumps(fields).encode() + b"\n"


def _open_stream(target: str) -> AbstractContextManager[IO[bytes]]:
    return nullcontext(sys.stdout.buffer) if target == "-" else io.BufferedWriter(InterruptibleOutput(target))


def _encoder(target: str, file: IO[bytes]) -> AbstractContextManager[IO[bytes] | gzip.GzipFile]:
    return gzip.GzipFile("", "wb", GZIP_LEVEL, file) if target.lower().endswith(".gz") else nullcontext(file)


@contextmanager
def _replacing(path: Path) -> Iterator[IO[bytes]]:
    """Yield a temporary file that replaces `path`, with the same permissions, once it is complete and on disk."""
    path = path.resolve()  # This preserves a symbolic link.
    temporary = path.with_name(f".kvstore-partial-{secrets.token_hex(8)}")
    try:
        with temporary.open("xb") as file:
            if path.exists():
                temporary.chmod(stat.S_IMODE(path.stat().st_mode))
            yield file
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)
    if IS_POSIX:
        with suppress(OSError):  # The file is already replaced, and some file systems cannot sync a directory.
            descriptor = os.open(path.parent, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)
