"""The command line of `kvstore export`, and the loop that fetches the keys."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvstore.api.platforms import IS_POSIX
from kvstore.cli.common.connect import without_creating_file
from kvstore.cli.common.errors import CommandFailed, not_on_windows
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.progress import ProgressDisplay
from kvstore.cli.common.transfer import (
    SkippedFile,
    TransferReport,
    fetch_value,
    run_transfer,
    show_transfer_report,
    transfer_options,
)
from kvstore.cluster.runtime.workers import for_each_concurrently

if TYPE_CHECKING:
    from kvstore.cli.commands.export.target_directory import TargetDirectory
    from kvstore.client.async_client import AsyncClient


@click.command("export")
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path, file_okay=False))
@transfer_options
@click.pass_obj
def export_command(options: CliOptions, /, *, directory: Path, **settings: Any) -> int:
    """Write every key as a file under DIR.

    Keys that are not valid paths, unusual content types and expiry times are saved in DIR/.kvstore-export, so copy that
    directory along with the files. Other files in DIR are kept. Files that already have the right contents are not
    written again, so you can rerun the command to resume after an interruption.

    Exits with code 1 if some keys could not be written.
    """
    if not IS_POSIX:  # Without openat() and O_NOFOLLOW, a key could lead to a file outside the directory.
        raise not_on_windows("export")
    from kvstore.cli.commands.export.target_directory import TargetDirectory  # noqa: PLC0415 - it cannot be imported on Windows

    with TargetDirectory(directory) as target, without_creating_file(options) as source_options:
        report = run_transfer("export", source_options, partial(export_keys, target), **settings)
    return show_transfer_report("export", report, options)


async def export_keys(
    target: TargetDirectory, client: AsyncClient, prefix: str, concurrency: int, progress: ProgressDisplay
) -> TransferReport:
    """Write each key that starts with `prefix` to a file whose path omits the prefix, and return the report.

    A problem with a single key goes into the report. A problem that affects all keys raises KvstoreError or
    CommandFailed.
    """
    report = TransferReport({"written": 0, "unchanged": 0, "gone": 0}, "others")

    async def export_key(key: str) -> None:
        found = await fetch_value(client, prefix + key)
        if found is None:
            report.counts["gone"] += 1
        else:
            try:
                is_written = await asyncio.to_thread(target.store, key, found)
                report.counts["written" if is_written else "unchanged"] += 1
            except OSError as error:
                if target.affects_all_keys(error):
                    raise CommandFailed(
                        f"Cannot write to {target.path}: {error.strerror}. {progress.done} of {progress.total} keys "
                        "were exported. Fix the problem, and run the same command again to resume."
                    ) from error
                report.failed.append(SkippedFile(prefix + key, f"cannot be written: {error.strerror}"))
        progress.advance()

    keys = [entry.key[len(prefix) :] async for entry in client.list(prefix)]
    target.reserve_directories(keys)
    progress.start(len(keys))
    await for_each_concurrently(keys, export_key, concurrency)
    report.warning_keys = target.unrelated_keys()
    return report
