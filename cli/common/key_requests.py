"""What the commands for keys have in common: their terms and fences, how they ask, and what they show."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, TypeVar

import click
from click.core import ParameterSource
from msgspec import UNSET, UnsetType

from kvstore.api.durations import parse_duration
from kvstore.api.paths import value_fields
from kvstore.backends.arguments import optional, to_idempotency_key
from kvstore.backends.store import CallOptions, Store
from kvstore.cli.common.connect import no_response_as_unreachable, with_store
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import DURATION, combine_options, option
from kvstore.cli.common.output import escape_unprintable, note, show_fields
from kvstore.cli.common.signals import track_change
from kvstore.errors import KvstoreError
from kvstore.values import Entry, Fence, Receipt, Value, Written

Result = TypeVar("Result")

if_match_option = option("--if-match", metavar="VERSION", help="Only over this version; * is any.")
fence_option = option(
    "--fence",
    metavar="LOCK=NUMBER",
    help="Only if no higher fence of that lock was seen here; under `lock run` it is given.",
)
value_options = combine_options(
    [
        option("--ttl", type=DURATION, help="The value expires after this time: 30s, 5m, 7d. For ever if not said."),
        option("--keep-ttl", is_flag=True, help="It expires when the value that it replaces would have."),
        option("--content-type", help="Media type of the value; application/octet-stream if not said."),
    ]
)


def terms_of(choices: CliOptions) -> CallOptions:
    """Raises BadRequest."""
    idempotency_key = optional(to_idempotency_key, "--idempotency-key", choices.idempotency_key)
    return CallOptions(choices.consistency, choices.r, choices.w, choices.timeout, idempotency_key)


def version_of(if_match: str | None) -> str | UnsetType:
    """With or without the quotes of an ETag."""
    return UNSET if if_match is None else if_match.strip('"')


def lifetime_of(text: str) -> float | None:
    """Seconds; None for `never`. Raises ValueError."""
    return None if text == "never" else parse_duration(text)


def fence_for(choices: CliOptions, fence: str | None) -> Fence | None:
    """The fence for the nodes or the file that were chosen. Raises UsageError."""
    return fence_of(fence, os.environ if choices.chosen_file() is None else {**os.environ, "KVSTORE_FILE": ""})


def fence_of(fence: str | None, environment: Mapping[str, str]) -> Fence | None:
    """The fence of LOCK=NUMBER, or of a bare number under `lock run`. Raises UsageError.

    `lock run` gives its command the number in KVSTORE_FENCE, where --fence reads it from, and the lock's name in
    KVSTORE_LOCK, so that each write of the command carries the fence without another word.
    """
    if fence is None:
        return None
    lock, equals, number = fence.rpartition("=")
    if not equals:
        lock = environment.get("KVSTORE_LOCK", "")
    if not lock or not number.isascii() or not number.isdigit():
        raise click.UsageError(f"--fence {fence!r} is no fence; write LOCK=NUMBER")
    if not equals and environment.get("KVSTORE_FILE"):
        raise click.UsageError(
            f"the fence in KVSTORE_FENCE is of a lock in the file {environment['KVSTORE_FILE']!r}, and this command "
            "asks nodes: they don't know that lock"
        )
    return Fence(lock, int(number))


def is_meant_for_a_read(consistency: str | None, environment: Mapping[str, str]) -> bool:
    """Whether a fence that stands in the environment goes with a read, which nobody asked to bear one.

    Not with one at a level that bears none, nor with one from nodes under the lock of a file: they do no harm.
    """
    return consistency in (None, "strong") and not environment.get("KVSTORE_FILE")


def heed_only_the_flag(choices: CliOptions) -> None:
    """Of put, get, delete and list, which ask nodes while KVSTORE_FILE names the file that keeps locks."""
    if choices.file_source is not ParameterSource.COMMANDLINE:
        choices.file = None
        if os.environ.get("KVSTORE_FILE") and choices.address_source is ParameterSource.DEFAULT:
            note(
                "kvstore: this command ignores KVSTORE_FILE and asks nodes; to use the file, set "
                'KVSTORE_ENDPOINTS=file:PATH instead, or write: kvstore --file "$KVSTORE_FILE" ...'
            )


def ask(choices: CliOptions, work: Callable[[Store, CallOptions], Awaitable[Result]], changes: str = "") -> Result:
    """What the work returns. Each node is asked once, unless an answer is lost. changes: what it does, in words."""
    terms = terms_of(choices)

    def asked(store: Store) -> Awaitable[Result]:
        return track_change(changes, work(store, terms)) if changes else work(store, terms)

    try:
        with no_response_as_unreachable():
            return with_store(choices, asked, retry=False, read_only=not changes)
    except KvstoreError as error:
        show_receipt(choices, error.receipt)
        raise


def no_value(key: str) -> CommandFailed:
    """How a command ends that needs one."""
    told = f"there is no value at {escape_unprintable(key)!r}: never written, deleted, or expired"
    return CommandFailed(f"{told}; `kvstore list` shows which keys there are", ExitCode.NOT_FOUND)


def show_receipt(choices: CliOptions, receipt: Receipt | None, expires_in: float | None = None) -> None:
    """On stderr, if it is wished."""
    if not choices.receipt:
        return
    from kvstore.backends.cluster.encoding.responses import receipt_text  # noqa: PLC0415 - see cli/opening.py

    note("receipt: " + ("none was given" if receipt is None else receipt_text(receipt)))
    if expires_in is not None:
        note(f"expires in: {expires_in} s")


def show_number(of: Mapping[str, str], name: str, number: int, output: str | None) -> None:
    """By itself, for `$(...)`; with -o, beside what it is the number of."""
    if output is None:
        print(number)
    else:
        show_fields({**of, name: number}, output)


def receipt_of_write(written: Written) -> dict[str, Any]:
    """As a node tells it."""
    told = {"key": written.key, "version": written.version, "consistency": written.level}
    return told | {"acks": written.acks, "replicas": written.replicas}


def described(found: Value | Entry, *, with_value: bool = True) -> dict[str, Any]:
    """What is known of a value."""
    size = found.size if isinstance(found, Entry) else len(found.value)
    fields: dict[str, Any] = {"key": found.key, "version": found.version, "size": size}
    fields["content_type"] = found.content_type
    if found.expires_in is not None:
        fields["expires_in"] = found.expires_in
    return fields | (value_fields(found.value) if with_value and found.value is not None else {})
