"""The `export` command, which writes keys as JSON Lines or as files in a directory."""

import io
import os
import sys
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING

import click

from kvstore.api.rules import validation
from kvstore.backends import snapshots
from kvstore.cli.common.errors import CommandFailed, ExitCode, not_on_windows
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.options import refuse_inherited_fence
from kvstore.cli.common.keys.value_files import refuse_to_overwrite_store
from kvstore.cli.common.options import option
from kvstore.cli.common.terminal.interruptible_output import InterruptibleOutput
from kvstore.cli.common.terminal.output import note, show_fields
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.cli.common.transfer import run_transfer, show_transfer_report, transfer_options
from kvstore.cluster.model.consistency import Level
from kvstore.output_files import NotSynced, replacing, sync_content
from kvstore.process.platforms import IS_POSIX
from kvstore.tools.transfer.json_lines import write_json_lines

if TYPE_CHECKING:
    from kvstore.client.async_client import AsyncClient

JSON_LINES_SUFFIXES = (".jsonl", ".ndjson", ".jsonl.gz", ".ndjson.gz")
"""The endings of a name for which `export` writes one file instead of a directory."""
OTHER_FILE_SUFFIXES = (".json", ".csv", ".tsv", ".env", ".txt", ".gz")
"""The endings of a name that suggest that the user expects a file, although the export creates a directory."""


@click.command("export")
@click.argument("path", metavar="FILE|DIR", type=click.Path(allow_dash=True))
@click.option(
    "--format",
    "file_format",
    type=click.Choice(["jsonl", "directory"], case_sensitive=False),
    help="What to write. [default: jsonl for - and for a name that ends in .jsonl, otherwise directory]",
)
@option("--snapshot", is_flag=True, help="Refuse a --consistency below strong, which would not show one moment.")
@transfer_options
@click.pass_obj
def export_command(
    options: CliOptions, /, *, path: str, file_format: str | None, snapshot: bool, prefix: str, concurrency: int
) -> int:
    """Write every key to a JSON Lines FILE, or as a file under DIR.

    FILE is a name that ends in .jsonl or .jsonl.gz, or - for standard output. It gets one line for each key, with the
    value, the content type and the expiry time. An existing FILE is replaced only when the export is complete.

    Any other name is a DIR. Keys that are not valid paths, unusual content types and expiry times are saved in
    DIR/.kvstore-export, so copy that directory along with the files. Files that already have the right contents are
    not written again, so you can rerun the command to resume after an interruption. The command deletes no file, and
    refuses a DIR with files that belong to no key, such as those of deleted keys.

    A strong export shows the keys as they were at one moment, and needs room for them in TMPDIR. The access token must
    be able to read all keys with the prefix. Exits with code 1 if some keys could not be written.
    """
    if snapshot:
        snapshots.require_strong(options.consistency)
    refuse_inherited_fence("An export")
    snapshot = validation.level(options.consistency or "strong") is Level.STRONG
    if (store_file := options.chosen_file()) is not None and not os.path.exists(store_file):
        raise click.UsageError(f"The store {store_file} does not exist. Nothing was exported.")
    if path in ("/dev/stdout", "/dev/fd/1"):  # If the shell appends the output to a file, that file must be kept.
        path = "-"
    is_directory = path != "-" and (os.path.isdir(path) or path.endswith(("/", os.sep)))
    if file_format is None and not is_directory and (path == "-" or path.lower().endswith(JSON_LINES_SUFFIXES)):
        file_format = "jsonl"
    if file_format == "jsonl":
        if is_directory:
            raise click.UsageError(f"{path!r} is a directory, but --format jsonl writes one file.")
        return _export_file(path, options, prefix, snapshot)
    if os.path.exists(path) and not os.path.isdir(path):
        raise click.UsageError(f"{path!r} is a file, not a directory. To write JSON Lines to it, pass --format jsonl.")
    if file_format is None and not is_directory and path.lower().endswith(OTHER_FILE_SUFFIXES):
        note(f"export: warning: {path!r} will be a directory; for one file, use a name that ends in .jsonl")
    if not IS_POSIX:  # Without openat() and O_NOFOLLOW, a key could lead to a file outside the directory.
        raise not_on_windows("export")
    from kvstore.tools.transfer.directory_export import export_keys  # noqa: PLC0415 - these modules need POSIX
    from kvstore.tools.transfer.target_directory import TargetDirectory  # noqa: PLC0415

    with TargetDirectory(Path(path)) as target:
        export = partial(export_keys, target, prefix=prefix, concurrency=concurrency, snapshot=snapshot)
        report = run_transfer("export", options, export)
    return show_transfer_report("export", report, options)


def _export_file(target: str, options: CliOptions, prefix: str, snapshot: bool) -> ExitCode:
    """Export JSON Lines to a file, or to standard output for `-`."""
    is_stream = target == "-" or (os.path.exists(target) and not os.path.isfile(target))
    state = "The output is incomplete." if is_stream else f"{target} was not changed."
    if not is_stream:
        refuse_to_overwrite_store(Path(target))

    def cannot_write(error: OSError) -> CommandFailed:
        return CommandFailed(f"Cannot write to {target}: {error.strerror}. {state}")

    try:  # Opening a named pipe blocks until it has a reader, and in the coroutine Ctrl-C could not interrupt that.
        destination = _open_stream(target) if is_stream else replacing(Path(target))
    except OSError as error:
        raise cannot_write(error) from error

    async def export(client: AsyncClient, progress: ProgressDisplay) -> int:
        try:  # The temporary file is created in the coroutine, so that Ctrl-C removes it.
            with destination as file:
                count = await write_json_lines(file, client, progress, prefix, snapshot, target.lower().endswith(".gz"))
                if is_stream and target != "-":  # It may be a block device.
                    sync_content(file)
                return count
        except NotSynced:
            raise
        except OSError as error:
            raise cannot_write(error) from error

    count = run_transfer("export", options, export, lambda: state)
    if not is_stream:
        show_fields({"written": count}, options.output)
    return ExitCode.DONE


def _open_stream(target: str) -> AbstractContextManager[IO[bytes]]:
    return nullcontext(sys.stdout.buffer) if target == "-" else io.BufferedWriter(InterruptibleOutput(target))
