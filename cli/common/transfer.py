"""`import` and `export`: a folder's files as keys, and back.

Carrying on after an interruption needs no list of what is done, which would lie as soon as somebody else wrote to the
store or the folder. What is there already, with its type and time to live, is left alone. An import sees in the listing
which keys have the right size, and reads and compares only those. An export reads each value again: that costs reading,
not trust, for what it leaves behind was compared byte for byte with the store.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvstore.api.limits import TTL_S_MIN
from kvstore.api.platforms import IS_POSIX
from kvstore.cli.common.export_format import SourceFile, Stored, Trouble, files_below, read_file
from kvstore.cli.common.connect import create_store, without_creating_file
from kvstore.cli.common.errors import CommandFailed, ExitCode, describe_error, exit_code_of, not_on_windows
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import CONSISTENCY_LEVELS, DURATION, KEY, combine_options, common_options, option
from kvstore.cli.common.output import escape_unprintable, note, show_fields, wants_json
from kvstore.cli.common.progress import ProgressDisplay
from kvstore.cli.common.signals import run
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.errors import BadRequest, NoNodeReachable, NotAllowed, OutcomeUnknown, ReadFailed, Unavailable

if TYPE_CHECKING:
    from kvstore.cli.commands.export.target_directory import TargetFolder
    from kvstore.client.async_client import AsyncClient
    from kvstore.values import Consistency

CONCURRENCY = 16
"""Enough to fill the commits of three nodes, little enough to leave them room for others."""
CONCURRENCY_MAX = 64
"""The client's connections."""
SAY_EVERY_S = 5.0
NAMED_MAX = 5
"""Keys that one line names."""
_REST = {
    "expired": "import: expired, so not stored",
    "others": "export: files of other keys, left as they are (an import would store them, too)",
}


@dataclass
class Report:
    """What became of the files, or of the keys."""

    counts: dict[str, int]
    """By what became of them. `unchanged`: the other side had this value already, of this type and until this moment;
    `gone`: deleted or expired between the listing and the reading."""
    rest_is: str
    """Which keys stand in `rest`, see _REST."""
    rest: list[str] = field(default_factory=list)
    failed: list[Trouble] = field(default_factory=list)


_options = combine_options(
    [
        option("--prefix", type=KEY, default="", help="What keys have in front of the path, as it is: docs/"),
        option("--consistency", type=click.Choice(CONSISTENCY_LEVELS), default="strong", help="The level."),
        option(
            "--concurrency", type=click.IntRange(1, CONCURRENCY_MAX), default=CONCURRENCY, help="Requests at a time."
        ),
        option("--give-up-after", type=DURATION, default="60s", help="How long to retry one request."),
        option(
            "--routing/--no-routing",
            default=True,
            help="Ask the nodes that hold the keys, rather than the first that answers.",
        ),
        common_options,
    ]
)


@click.command("import")
@click.argument("folder", metavar="DIR", type=click.Path(path_type=Path, exists=True, file_okay=False))
@_options
@click.pass_obj
def import_command(choices: CliOptions, /, *, folder: Path, **how: Any) -> int:
    """Put every file below DIR into the store, its path being the key.

    Files that `export` wrote get their keys, content types and times of expiry back; others have their type by their
    ending. What has expired meanwhile is not stored. Run again after an interruption, it leaves alone what the store
    already has. Exit code 1 when files were left out: symbolic links, what is no file, names that are not UTF-8, what
    is too large.
    """
    return _concluded("import", _transferred("import", choices, partial(import_files, folder), **how), choices)


@click.command("export")
@click.argument("folder", metavar="DIR", type=click.Path(path_type=Path, file_okay=False))
@_options
@click.pass_obj
def export_command(choices: CliOptions, /, *, folder: Path, **how: Any) -> int:
    """Write every key as a file below DIR.

    Keys that can't be files there, and what a file can't say (an odd content type, when the value expires), stand in
    DIR/.kvstore-export: copy it along. Files of other keys stay as they are. Run again after an interruption, it leaves
    alone what already is as it should be. Exit code 1 when keys could not be written.
    """
    if not IS_POSIX:  # without openat() and O_NOFOLLOW, a key could lead to a file outside the directory
        raise not_on_windows("export")
    from kvstore.cli.commands.export.target_directory import TargetFolder  # noqa: PLC0415 - it cannot be imported on Windows

    with TargetFolder(folder) as target, without_creating_file(choices) as source:
        report = _transferred("export", source, partial(export_keys, target), **how)
    return _concluded("export", report, choices)


def _transferred(
    verb: str,
    choices: CliOptions,
    transfer: Callable[[AsyncClient, str, int, ProgressDisplay], Awaitable[Report]],
    *,
    prefix: str,
    concurrency: int,
    consistency: Consistency,
    give_up_after: float,
    routing: bool,
) -> Report:
    """The report of the work, with progress shown."""
    from kvstore.client.async_client import AsyncClient  # noqa: PLC0415 - see cli/opening.py

    progress = ProgressDisplay(verb)
    began_s = time.monotonic()
    # Whatever became of a put, the next try puts the same.
    store = create_store(choices, timeout_s=give_up_after, routing=routing, may_repeat=True)

    async def session() -> Report:
        async with AsyncClient(store, consistency=consistency) as client:
            return await transfer(client, prefix, concurrency, progress)

    try:
        with progress, _explained(progress.print_line):
            return run(session())
    except KeyboardInterrupt:
        done = f"after {progress.done} of {progress.total} files" if progress.total else "before the first file"
        told = f"{verb}: stopped {done}; the same command carries on from here"
        raise CommandFailed(told, ExitCode.INTERRUPTED) from None
    except (NoNodeReachable, Unavailable, OutcomeUnknown, ReadFailed) as error:
        after = f" after {give_up_after:g} s" if time.monotonic() - began_s > give_up_after / 4 else ""  # or at once
        told = f"gave up{after}: {describe_error(error).rstrip('.')}. The same command carries on from here"
        raise CommandFailed(told, exit_code_of(error)) from error


@contextmanager
def _explained(say: Callable[[str], None]) -> Iterator[None]:
    """Tells a person who sees nothing happen why that is, once in a while."""
    log = logging.getLogger("kvstore.client")
    next_s = 0.0

    def tell(record: logging.LogRecord) -> bool:
        nonlocal next_s
        if time.monotonic() >= next_s:
            next_s = time.monotonic() + SAY_EVERY_S
            say(record.getMessage())
        return False  # nobody else is to hear of it

    log.setLevel(logging.INFO)
    log.addFilter(tell)
    try:
        yield
    finally:
        log.removeFilter(tell)


def _concluded(verb: str, report: Report, choices: CliOptions) -> ExitCode:
    """Shows the report and says how the command ends."""
    for trouble in report.failed:
        note(f"{verb}: left out {escape_unprintable(trouble.path)}: {trouble.reason}")
    is_json = wants_json(choices.output)
    failed = [asdict(trouble) for trouble in report.failed] if is_json else len(report.failed)
    fields: dict[str, Any] = {**report.counts, "failed": failed}
    if count := len(report.rest):
        named = ", ".join(escape_unprintable(key) for key in sorted(report.rest)[:NAMED_MAX])
        note(f"{_REST[report.rest_is]}: {named}" + (f" and {count - NAMED_MAX} more" if count > NAMED_MAX else ""))
        fields[report.rest_is] = report.rest if is_json and report.rest_is == "expired" else count
    show_fields(fields, choices.output)
    return ExitCode.UNEXPECTED if report.failed else ExitCode.DONE


async def import_files(
    folder: Path, client: AsyncClient, prefix: str, concurrency: int, progress: ProgressDisplay
) -> Report:
    """Stores every file below the folder. Raises KvstoreError or CommandFailed for what would stop all others, too."""
    found = await asyncio.to_thread(lambda: list(files_below(folder, prefix)))
    report = Report({"stored": 0, "unchanged": 0}, "expired")
    report.failed += [trouble for trouble in found if isinstance(trouble, Trouble)]
    files = [file for file in found if isinstance(file, SourceFile)]
    keys = {file.key for file in files}
    try:
        sizes = {entry.key: entry.size async for entry in client.list(prefix) if entry.key in keys}
    except NotAllowed as error:
        if "needs" not in error.fields:
            raise
        sizes = {}  # who may not read may still write

    async def import_one(file: SourceFile) -> None:
        wanted = await asyncio.to_thread(read_file, folder, file)
        try:
            if isinstance(wanted, Trouble):
                report.failed.append(wanted)
            elif sizes.get(file.key) == len(wanted.value) and wanted.is_same(await read(client, file.key)):
                report.counts["unchanged"] += 1
            elif await write(client, file.key, wanted):
                report.counts["stored"] += 1
            else:
                report.rest.append(file.key)
        except BadRequest as error:
            if exit_code_of(error) is not ExitCode.USAGE:
                raise
            report.failed.append(Trouble(file.path, describe_error(error)))  # the others may well be stored
        progress.advance()

    progress.start(len(files))
    await for_each_concurrently(files, import_one, concurrency)
    return report


async def read(client: AsyncClient, key: str) -> Stored | None:
    """None if it has nothing."""
    found = await client.get(key)
    if found is None:
        return None
    expires_at = None if found.expires_in is None else datetime.now(UTC) + timedelta(seconds=found.expires_in)
    return Stored(found.value, found.content_type, expires_at)


async def write(client: AsyncClient, key: str, stored: Stored) -> bool:
    """Has the key hold this until the same moment. False when that is over."""
    left_s = None if stored.expires_at is None else (stored.expires_at - datetime.now(UTC)).total_seconds()
    if left_s is not None and left_s < TTL_S_MIN:
        return False
    await client.put(key, stored.value, ttl=left_s, content_type=stored.content_type)
    return True


async def export_keys(
    target: TargetFolder, client: AsyncClient, prefix: str, concurrency: int, progress: ProgressDisplay
) -> Report:
    """Writes every key that begins with the prefix, without it.

    Raises KvstoreError or CommandFailed for what would stop all others, too.
    """
    report = Report({"written": 0, "unchanged": 0, "gone": 0}, "others")

    async def export(key: str) -> None:
        found = await read(client, prefix + key)
        if found is None:
            report.counts["gone"] += 1
        else:
            try:
                is_written = await asyncio.to_thread(target.store, key, found)
                report.counts["written" if is_written else "unchanged"] += 1
            except OSError as error:
                if target.refuses_all(error):
                    raise CommandFailed(
                        f"{target.path} can't be written to: {error.strerror}. {progress.done} of {progress.total} "
                        "keys are done; once that is mended, the same command carries on from here"
                    ) from error
                report.failed.append(Trouble(prefix + key, f"can't be written: {error.strerror}"))
        progress.advance()

    keys = [entry.key[len(prefix) :] async for entry in client.list(prefix)]
    target.expect(keys)
    progress.start(len(keys))
    await for_each_concurrently(keys, export, concurrency)
    report.rest = target.other_keys()
    return report
