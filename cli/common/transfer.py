"""The options, the client setup and the final report of `import` and `export`. `rollback` shares the client setup."""

import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from kvstore.api.failures.outages import OUTAGES
from kvstore.cli.common.connect import create_tool_client
from kvstore.cli.common.errors import CommandFailed, ExitCode, advice_for, exit_code_of
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import (
    CONSISTENCY,
    DURATION,
    KEY,
    combine_options,
    common_options,
    option,
    stored_option,
)
from kvstore.cli.common.signals import run
from kvstore.cli.common.terminal.output import escape_unprintable, note, show_fields, wants_json
from kvstore.cli.common.terminal.progress import ProgressDisplay, showing_client_log
from kvstore.errors import KvstoreError
from kvstore.tools.errors import describe_error, without_outcome
from kvstore.tools.transfer.report import TransferReport

if TYPE_CHECKING:
    from kvstore.client.async_client import AsyncClient


DEFAULT_CONCURRENCY = 16
"""The default number of parallel requests. It keeps three nodes busy, but leaves them capacity for other clients."""
CONCURRENCY_MAX = 64
"""The maximum number of parallel requests, which is the size of the client's connection pool."""
LOG_INTERVAL_S = 5.0
"""The minimum time between two messages about retries, so that an outage does not flood the terminal."""
LISTED_KEYS_MAX = 5
"""The maximum number of keys that a warning lists by name, so that it fits on about one line."""
RESUME_ADVICE = "Run the same command again to resume."
_WARNING_BY_FIELD = {
    "expired": "import: these keys have expired and were not stored",
}


transfer_options = combine_options(
    option(
        "--prefix",
        type=KEY,
        default="",
        help="Key prefix, such as docs/. An import adds it to each key or path, and an export removes it.",
    ),
    stored_option("--consistency", type=CONSISTENCY, default="strong", help="Consistency level of the requests."),
    option(
        "--concurrency",
        type=click.IntRange(1, CONCURRENCY_MAX),
        default=DEFAULT_CONCURRENCY,
        help="Number of parallel requests.",
    ),
    stored_option(
        "--give-up-after",
        "timeout",
        type=DURATION,
        default="60s",
        help="How long to keep retrying a failing request.",
    ),
    stored_option(
        "--routing/--no-routing",
        default=True,
        help="Send each request to a node that stores the key, instead of the first node that responds.",
    ),
    common_options,
)


def run_transfer[Result](
    command_name: str,
    options: CliOptions,
    transfer: Callable[[AsyncClient, ProgressDisplay], Awaitable[Result]],
    describe_state: Callable[[], str] | None = None,
) -> Result:
    """Run a transfer with a client and a progress display, and return its result. `options.timeout` must be set.

    Raises CommandFailed if the user interrupts the transfer or the store stays unavailable. A transfer that does not
    resume passes `describe_state`, which returns the sentences that say what has been written.
    """
    assert options.timeout is not None
    progress = ProgressDisplay(command_name)
    # A put with an unknown outcome may be retried, because the retry writes the same value.
    client = create_tool_client(
        options, options.consistency, timeout_s=options.timeout, routing=options.routing, may_repeat=True, is_bulk=True
    )
    started_s = time.monotonic()

    async def session() -> Result:
        async with client:
            return await transfer(client, progress)

    try:
        with progress, showing_client_log(progress.print_line, logging.INFO, LOG_INTERVAL_S):
            return run(session())
    except KeyboardInterrupt:
        if describe_state is not None:
            raise CommandFailed(f"{command_name}: interrupted. {describe_state()}", ExitCode.INTERRUPTED) from None
        position = f"after {progress.done} of {progress.total} files" if progress.total else "before the first file"
        message = f"{command_name}: interrupted {position}; run the same command again to resume"
        raise CommandFailed(message, ExitCode.INTERRUPTED) from None
    except KvstoreError as error:
        reason = without_outcome(describe_error(error))
        cause = "; ".join(filter(None, (reason, advice_for(error))))
        if describe_state is not None:
            raise CommandFailed(f"{command_name} failed: {cause}. {describe_state()}", exit_code_of(error)) from error
        if not isinstance(error, OUTAGES):
            if not progress.total:
                raise
            message = f"{command_name} failed after {progress.done} of {progress.total} files: {cause}. {RESUME_ADVICE}"
            raise CommandFailed(message, exit_code_of(error)) from error
        # Some errors are not retried, and then the message must not mention the retry time.
        after = f" after {options.timeout:g} s" if time.monotonic() - started_s > options.timeout / 4 else ""
        message = f"gave up{after}: {reason}. {RESUME_ADVICE}"
        raise CommandFailed(message, exit_code_of(error)) from error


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
