"""The command line of `kvstore export`, and the loop that fetches the keys."""

from __future__ import annotations

import asyncio
import os
from contextlib import closing
from functools import partial
from pathlib import Path
from threading import Event
from typing import TYPE_CHECKING, Any

import click

from kvstore.api.platforms import IS_POSIX
from kvstore.backends import snapshots
from kvstore.cli.commands.export.json_lines import SUFFIXES, export_json_lines
from kvstore.cli.commands.export.listed_keys import ListedKeys
from kvstore.cli.commands.export.source import Item, open_source
from kvstore.cli.common.connect import without_creating_file
from kvstore.cli.common.errors import CommandFailed, not_on_windows
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import option
from kvstore.cli.common.terminal.output import note
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.cli.common.transfer.run import (
    SkippedFile,
    TransferReport,
    run_transfer,
    show_transfer_report,
    transfer_options,
)
from kvstore.cluster.runtime.workers import for_each_concurrently

if TYPE_CHECKING:
    from kvstore.cli.commands.export.target_directory import TargetDirectory
    from kvstore.client.async_client import AsyncClient

BLOCK_KEYS = 32
"""The number of files that a thread writes at a time. Handing over each file separately costs as much as writing it."""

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
@option("--snapshot", is_flag=True, help="Export the keys as they were at one moment, by way of a temporary file.")
@transfer_options
@click.pass_obj
def export_command(
    options: CliOptions, /, *, path: str, file_format: str | None, snapshot: bool, **settings: Any
) -> int:
    """Write every key to a JSON Lines FILE, or as a file under DIR.

    FILE is a name that ends in .jsonl or .jsonl.gz, or - for standard output. It gets one line for each key, with the
    value, the content type and the expiry time. An existing FILE is replaced only when the export is complete.

    Any other name is a DIR. Keys that are not valid paths, unusual content types and expiry times are saved in
    DIR/.kvstore-export, so copy that directory along with the files. Other files in DIR are kept. Files that already
    have the right contents are not written again, so you can rerun the command to resume after an interruption.

    Exits with code 1 if some keys could not be written.
    """
    if snapshot:
        snapshots.require_strong(settings["consistency"])
    if path in ("/dev/stdout", "/dev/fd/1"):  # If the shell appends the output to a file, that file must be kept.
        path = "-"
    is_directory = path != "-" and (os.path.isdir(path) or path.endswith(("/", os.sep)))
    if file_format is None and not is_directory and (path == "-" or path.lower().endswith(SUFFIXES)):
        file_format = "jsonl"
    if file_format == "jsonl":
        if is_directory:
            raise click.UsageError(f"{path!r} is a directory, but --format jsonl writes one file.")
        return export_json_lines(path, options, snapshot, settings)
    if os.path.exists(path) and not os.path.isdir(path):
        raise click.UsageError(f"{path!r} is a file, not a directory. To write JSON Lines to it, pass --format jsonl.")
    if file_format is None and not is_directory and path.lower().endswith(OTHER_FILE_SUFFIXES):
        note(f"export: warning: {path!r} will be a directory; for one file, use a name that ends in .jsonl")
    return _export_directory(Path(path), options, snapshot, settings)


def _export_directory(directory: Path, options: CliOptions, snapshot: bool, settings: dict[str, Any]) -> int:
    if not IS_POSIX:  # Without openat() and O_NOFOLLOW, a key could lead to a file outside the directory.
        raise not_on_windows("export")
    from kvstore.cli.commands.export.target_directory import TargetDirectory  # noqa: PLC0415 - it cannot be imported on Windows

    with TargetDirectory(directory) as target, without_creating_file(options) as source_options:
        report = run_transfer("export", source_options, partial(export_keys, target, snapshot=snapshot), **settings)
    return show_transfer_report("export", report, options)


async def export_keys(
    target: TargetDirectory,
    client: AsyncClient,
    prefix: str,
    concurrency: int,
    progress: ProgressDisplay,
    *,
    snapshot: bool = False,
) -> TransferReport:
    """Write each key that starts with `prefix` to a file whose path omits the prefix, and return the report.

    A problem with a single key goes into the report. A problem that affects all keys raises KvstoreError or
    CommandFailed. Keys that are created after the first listing are not exported.
    """
    report = TransferReport({"written": 0, "unchanged": 0, "gone": 0}, "others")
    must_stop = Event()

    def store_block(block: list[Item]) -> tuple[list[bool | SkippedFile], OSError | None]:
        """Return the result for each key until an error affects all keys, and that error if this block met it."""
        results: list[bool | SkippedFile] = []
        for key, stored in block:
            if must_stop.is_set():
                break
            try:
                results.append(target.store(key, stored))
            except OSError as error:
                if target.affects_all_keys(error):
                    must_stop.set()
                    return results, error
                results.append(SkippedFile(prefix + key, f"cannot be written: {error.strerror}"))
        return results, None

    async def export_block(block: list[Item]) -> None:
        results, error = await asyncio.to_thread(store_block, block)
        for result in results:
            if isinstance(result, SkippedFile):
                report.failed.append(result)
            else:
                report.counts["written" if result else "unchanged"] += 1
            progress.advance()
        if error is not None:
            exported = report.counts["written"] + report.counts["unchanged"]  # Other threads may have written more.
            raise CommandFailed(
                f"Cannot write to {target.path}: {error.strerror}. At least {exported} of {progress.total} keys "
                "were exported. Fix the problem, and run the same command again to resume."
            ) from error

    def count_gone(total_gone: int) -> None:
        while report.counts["gone"] < total_gone:
            report.counts["gone"] += 1
            progress.advance()

    async with open_source(client, prefix, snapshot) as pages:
        with closing(ListedKeys()) as listed:
            # Whether a key can have its own path depends on later keys, so a first listing finds all the directories.
            async for page in pages(False):
                target.reserve_directories(key for key, _ in page)
                listed.add(key for key, _ in page)
            listed.rewind()
            progress.start(listed.total)
            async for page in pages(True):
                items = [(key, stored) for key, stored in page if listed.take(key)]
                count_gone(listed.skipped)
                blocks = (items[start : start + BLOCK_KEYS] for start in range(0, len(items), BLOCK_KEYS))
                await for_each_concurrently(blocks, export_block, concurrency)
            count_gone(report.counts["gone"] + listed.total - progress.done)  # The other keys were not listed again.
    report.warning_keys = target.unrelated_keys()
    return report
