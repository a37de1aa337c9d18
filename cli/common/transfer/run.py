"""The options, the client setup and the final report that the `import` and `export` commands share.

With a directory, both commands resume after an interruption by skipping every key whose value, content type and expiry
time already match. They keep no list of finished keys, because such a list would be wrong as soon as someone else
changed the store or the directory.

An import reads the stored values of its files in batches, unless the prefix has no keys yet. An export lists every
value again. Both compare each value byte for byte with its file.
"""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Literal, TypeVar

import click

from kvstore.cli.common.connect import create_store
from kvstore.cli.common.errors import CommandFailed, ExitCode, advice_for, describe_error, exit_code_of
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import CONSISTENCY_LEVELS, DURATION, KEY, combine_options, common_options, option
from kvstore.cli.common.signals import run
from kvstore.cli.common.terminal.output import escape_unprintable, note, show_fields, wants_json
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.cli.common.transfer.export_format import StoredValue
from kvstore.errors import KvstoreError, NoNodeReachable, OutcomeUnknown, ReadFailed, Unavailable

if TYPE_CHECKING:
    from kvstore.client.async_client import AsyncClient
    from kvstore.values import Consistency, Entry, Value

Result = TypeVar("Result")

DEFAULT_CONCURRENCY = 16
"""The default number of parallel requests. It keeps three nodes busy, but leaves them capacity for other clients."""
CONCURRENCY_MAX = 64
"""The maximum number of parallel requests, which is the size of the client's connection pool."""
LOG_INTERVAL_S = 5.0
"""The minimum time between two messages about retries, so that an outage does not flood the terminal."""
LISTED_KEYS_MAX = 5
"""The maximum number of keys that a warning lists by name, so that it fits on about one line."""
_WARNING_BY_FIELD = {
    "expired": "import: these keys have expired and were not stored",
    "others": "export: these existing files are not part of this export and were kept (an import would store them too)",
}


@dataclass(frozen=True, slots=True)
class SkippedFile:
    """A file or key that could not be imported or exported. The field names appear in the JSON output."""

    path: str
    reason: str


@dataclass
class TransferReport:
    counts: dict[str, int]
    """The number of keys with each outcome of an import or export. "unchanged" means that the destination already had
    the same value, content type and expiry time. "gone" is the number of keys that an export listed at its start, but
    that were deleted or expired before it read their values.
    """
    warning_field: Literal["expired", "others"]
    """The output field under which `warning_keys` are reported."""
    warning_keys: list[str] = field(default_factory=list)
    """The keys that the final report warns about.

    For an import, these keys had already expired. For an export, they stand for files in the directory that the export
    did not produce.
    """
    failed: list[SkippedFile] = field(default_factory=list)


transfer_options = combine_options(
    [
        option(
            "--prefix",
            type=KEY,
            default="",
            help="Key prefix, such as docs/. An import adds it to each key or path, and an export removes it.",
        ),
        option(
            "--consistency",
            type=click.Choice(CONSISTENCY_LEVELS),
            default="strong",
            help="Consistency level of the requests.",
        ),
        option(
            "--concurrency",
            type=click.IntRange(1, CONCURRENCY_MAX),
            default=DEFAULT_CONCURRENCY,
            help="Number of parallel requests.",
        ),
        option("--give-up-after", type=DURATION, default="60s", help="How long to keep retrying a failing request."),
        option(
            "--routing/--no-routing",
            default=True,
            help="Send each request to a node that stores the key, instead of the first node that responds.",
        ),
        common_options,
    ]
)


def run_transfer(
    command_name: str,
    options: CliOptions,
    transfer: Callable[[AsyncClient, str, int, ProgressDisplay], Awaitable[Result]],
    *,
    prefix: str,
    concurrency: int,
    consistency: Consistency,
    give_up_after: float,
    routing: bool,
    describe_state: Callable[[], str] | None = None,
) -> Result:
    """Run an import or an export with a client and a progress display, and return its report.

    Raises CommandFailed if the user interrupts the transfer or the store stays unavailable. The transfer of a single
    file does not resume, so it passes `describe_state`, which returns the sentences that say what has been written.
    """
    from kvstore.client.async_client import AsyncClient  # noqa: PLC0415 - the client is slow to import

    progress = ProgressDisplay(command_name)
    started_s = time.monotonic()
    # A put with an unknown outcome may be retried, because the retry writes the same value.
    store = create_store(options, timeout_s=give_up_after, routing=routing, may_repeat=True, is_bulk=True)

    async def session() -> Result:
        async with AsyncClient(store, consistency=consistency) as client:
            return await transfer(client, prefix, concurrency, progress)

    try:
        with progress, _showing_client_log(progress.print_line):
            return run(session())
    except KeyboardInterrupt:
        if describe_state is not None:
            raise CommandFailed(f"{command_name}: interrupted. {describe_state()}", ExitCode.INTERRUPTED) from None
        position = f"after {progress.done} of {progress.total} files" if progress.total else "before the first file"
        message = f"{command_name}: interrupted {position}; run the same command again to resume"
        raise CommandFailed(message, ExitCode.INTERRUPTED) from None
    except KvstoreError as error:
        if describe_state is not None:
            cause = "; ".join(filter(None, (without_outcome(describe_error(error)), advice_for(error))))
            raise CommandFailed(f"{command_name} failed: {cause}. {describe_state()}", exit_code_of(error)) from error
        if not isinstance(error, NoNodeReachable | Unavailable | OutcomeUnknown | ReadFailed):
            raise
        # Some errors are not retried, and then the message must not mention the retry time.
        after = f" after {give_up_after:g} s" if time.monotonic() - started_s > give_up_after / 4 else ""
        message = f"gave up{after}: {describe_error(error).rstrip('.')}. Run the same command again to resume."
        raise CommandFailed(message, exit_code_of(error)) from error


def without_outcome(message: str) -> str:
    """Remove "Nothing was written." from the message of one request, because earlier requests may have written."""
    return re.sub(r" Nothing was \w+\.", "", message).rstrip(".")


@contextmanager
def _showing_client_log(show: Callable[[str], None]) -> Iterator[None]:
    """Show the client's log messages at a limited rate, so that the user can see why a transfer is stalled."""
    log = logging.getLogger("kvstore.client")
    next_output_s = 0.0

    def intercept(record: logging.LogRecord) -> bool:
        nonlocal next_output_s
        if time.monotonic() >= next_output_s:
            next_output_s = time.monotonic() + LOG_INTERVAL_S
            show(record.getMessage())
        return False  # Keep the record away from the log handlers.

    log.setLevel(logging.INFO)
    log.addFilter(intercept)
    try:
        yield
    finally:
        log.removeFilter(intercept)


def show_transfer_report(command_name: str, report: TransferReport, options: CliOptions) -> ExitCode:
    """Print the warnings and totals of an import or an export, and return the command's exit code."""
    for skipped in report.failed:
        note(f"{command_name}: skipped {escape_unprintable(skipped.path)}: {skipped.reason}")
    is_json = wants_json(options.output)
    failed = [asdict(skipped) for skipped in report.failed] if is_json else len(report.failed)
    fields: dict[str, Any] = {**report.counts, "failed": failed}
    if count := len(report.warning_keys):
        listed = ", ".join(escape_unprintable(key) for key in sorted(report.warning_keys)[:LISTED_KEYS_MAX])
        more = f" and {count - LISTED_KEYS_MAX} more" if count > LISTED_KEYS_MAX else ""
        note(f"{_WARNING_BY_FIELD[report.warning_field]}: {listed}{more}")
        fields[report.warning_field] = report.warning_keys if is_json and report.warning_field == "expired" else count
    show_fields(fields, options.output)
    return ExitCode.UNEXPECTED if report.failed else ExitCode.DONE


def stored_value(found: Entry | Value) -> StoredValue:
    """Convert a value that has just been read or listed, and turn its remaining TTL into an expiry time."""
    expires_at = None if found.expires_in is None else datetime.now(UTC) + timedelta(seconds=found.expires_in)
    return StoredValue(found.value or b"", found.content_type, expires_at)
