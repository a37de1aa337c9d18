"""Formats and prints the results of the commands that read and write keys."""

import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any

from kvstore.api.paths import value_fields
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.terminal.output import note, show_fields
from kvstore.values import Entry, Receipt, Value, Written

PROGRESS_DELAY_S = 0.5
"""How long a count or a prefix delete runs before it shows progress. A quick one prints only its result."""
STALL_NOTICE_S = 2.0
"""The shortest time between two notices of failed requests, which is also that between two lines of progress."""


def show_receipt(options: CliOptions, receipt: Receipt | None, expires_in: float | None = None) -> None:
    """Print which replicas served a request, and the value's remaining TTL, on stderr if `--receipt` was given."""
    if not options.receipt:
        return
    from kvstore.backends.cluster.encoding.responses import receipt_text  # noqa: PLC0415 - the HTTP client is slow to import

    note("receipt: " + ("none was returned" if receipt is None else receipt_text(receipt)))
    if expires_in is not None:
        note(f"expires in: {expires_in} s")


def show_number(context_fields: Mapping[str, str], name: str, number: int, output: str | None) -> None:
    """Print a number alone, so that a shell can use it in `$(...)`.

    If `-o` was given, print an object instead, with `context_fields` (such as the key) and the number under `name`.
    """
    if output is None:
        print(number)
    else:
        show_fields({**context_fields, name: number}, output)


def write_result_fields(written: Written) -> dict[str, Any]:
    """Return the output fields for a successful write, with the same names as in a node's HTTP response."""
    fields = {"key": written.key, "version": written.version, "consistency": written.level}
    return fields | {"acks": written.acks, "replicas": written.replicas}


def entry_fields(entry: Value | Entry, *, with_value: bool = True) -> dict[str, Any]:
    """Return the output fields for a stored key: its version, size, content type, TTL and optionally its value."""
    size = entry.size if isinstance(entry, Entry) else len(entry.value)
    fields: dict[str, Any] = {"key": entry.key, "version": entry.version, "size": size}
    fields["content_type"] = entry.content_type
    if entry.expires_in is not None:
        fields["expires_in"] = entry.expires_in
    return fields | (value_fields(entry.value) if with_value and entry.value is not None else {})


def time_text(time: datetime) -> str:
    """Format a time as the HTTP API does: RFC 3339 in UTC, with milliseconds."""
    return time.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


@contextmanager
def key_count_progress(past_tense: str) -> Iterator[Callable[[int], None]]:
    """Yield a callback that shows how many keys are done so far, as in "1,000 keys deleted".

    The reason for a stall is shown too.
    """
    from kvstore.cli.common.terminal import progress as display  # noqa: PLC0415 - single-key commands start faster without it

    with (
        display.ProgressDisplay(quiet_s=PROGRESS_DELAY_S) as progress,
        display.showing_client_log(progress.warn, logging.INFO, STALL_NOTICE_S),
    ):
        yield lambda count: progress.show(f"{count:,} keys {past_tense}", count, None)
