"""The options of the commands that read and write keys (versions, TTLs, fencing tokens), and their parsing."""

import os
from collections.abc import Callable, Mapping
from typing import Any

import click
from msgspec import UNSET, UnsetType

from kvstore.api.parsers.durations import parse_seconds
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import DURATION, atomic_options, combine_options, option
from kvstore.values import Fence

if_match_option = option(
    "--if-match", metavar="VERSION", help="Change the key only if it has this version. * matches any existing version."
)
fence_option = option(
    "--fence",
    metavar="LOCK=NUMBER",
    help="Fencing token. The request fails if the key has already seen a higher token of the same lock. "
    "`kvstore lock run` sets this option for its command.",
)
read_fence_option = option(
    "--fence",
    metavar="LOCK=NUMBER",
    help="Fencing token. After this read, the key rejects fenced writes from earlier holders of the lock. "
    "`kvstore lock run` sets this option for its command.",
)
max_staleness_option = click.option(
    "--max-staleness",
    type=DURATION,
    help="Let the node answer from its memory, with a result that is at most this far behind, such as 2s. "
    "This replaces --consistency and -r, and has no environment variable.",
)
value_options = combine_options(
    option("--ttl", type=DURATION, help="Time until the key expires, such as 30s, 5m or 7d. [default: no expiry]"),
    option("--keep-ttl", is_flag=True, help="Keep the expiry time of the key's current value."),
    option("--content-type", help="Media type of the value. [default: application/octet-stream]"),
)
"""The options that set the expiry and the content type of a value."""
ttl_if_new_option = option(
    "--ttl", type=DURATION, help="Time to live if this command creates the key. An existing key keeps its expiry time."
)
atomic_update_options = combine_options(if_match_option, fence_option, atomic_options)
"""The options that `incr`, `append`, `patch`, `touch` and `getset` share."""


def value_file_option[Decorated: Callable[..., Any]](help_text: str) -> Callable[[Decorated], Decorated]:
    """Return the `--file` option of `put` and `get`, which names a file that holds the value.

    The option has no environment variable, because KVSTORE_FILE names an embedded store, and `lock run` may set it.
    """
    return click.option("--file", metavar="PATH", type=click.Path(dir_okay=False, allow_dash=True), help=help_text)


def parse_if_match(if_match: str | None) -> str | UnsetType:
    """Return the version in an `--if-match` value, which may be quoted like an ETag, or UNSET if there is no value."""
    return UNSET if if_match is None else if_match.strip('"')


def parse_ttl(text: str) -> float | None:
    """Return a time to live in seconds, or None for "never". Raises ValueError if the text is not a duration."""
    return None if text == "never" else parse_seconds(text)


def resolve_fence(options: CliOptions, fence: str | None) -> Fence | None:
    """Parse the value of `--fence` for a request to the store that `options` select. Raises UsageError if invalid."""
    return parse_fence(fence, os.environ if options.chosen_file() is None else {**os.environ, "KVSTORE_FILE": ""})


def parse_fence(fence: str | None, environment: Mapping[str, str]) -> Fence | None:
    """Parse a fencing token that is written as LOCK=NUMBER, or as a bare number under `lock run`.

    `lock run` passes the number to its command in KVSTORE_FENCE, which sets `--fence`, and the lock's name in
    KVSTORE_LOCK. Every write of that command therefore carries the fencing token without an extra option.

    Raises:
        UsageError: The token is malformed, or it is a bare number and KVSTORE_FILE shows that the lock is in a file.
    """
    if fence is None:
        return None
    lock, equals, number = fence.rpartition("=")
    if not equals:
        lock = environment.get("KVSTORE_LOCK", "")
    if not lock or not number.isascii() or not number.isdigit():
        raise click.UsageError(f"Invalid fencing token {fence!r}: write it as LOCK=NUMBER, such as report=7")
    if not equals and environment.get("KVSTORE_FILE"):
        raise click.UsageError(
            f"Invalid fencing token: KVSTORE_FENCE belongs to a lock in the file {environment['KVSTORE_FILE']!r}, "
            "but this command sends its request to nodes, which do not know that lock"
        )
    return Fence(lock, int(number))


def refuse_inherited_fence(work: str) -> None:
    """Raise UsageError under `lock run`. `work` names what reads or writes keys without a token, such as "An import".

    A read without the token would let an earlier holder write between that read and a write that depends on it.
    """
    if os.environ.get("KVSTORE_FENCE"):
        raise click.UsageError(
            f"{work} cannot send a fencing token. Nothing was changed. For keys that the lock protects, use "
            "`kvstore txn` or the commands for one key. For other keys, put `env -u KVSTORE_FENCE` before this command."
        )
