"""`incr`, `append`, `touch` and `getset`: changes that depend on the value, each one strong step."""

from __future__ import annotations

from typing import Any

import click

from kvstore.backends.arguments import normalize_operation
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.key_requests import (
    ask,
    described,
    fence_for,
    fence_option,
    if_match_option,
    lifetime_of,
    no_value,
    receipt_of_write,
    show_number,
    value_options,
    version_of,
)
from kvstore.cli.common.options import DURATION, KEY, DashArgumentCommand, atomic_options, combine_options, option
from kvstore.cli.common.output import escape_unprintable, show_fields, write_bytes
from kvstore.cli.common.value_files import value_of
from kvstore.errors import NotFound
from kvstore.values import Append, AtomicUpdate, GetSet, Incr, Touch

_edit_options = combine_options([if_match_option, fence_option, atomic_options])
_ttl_if_new = option("--ttl", type=DURATION, help="A key that this makes expires after this time; others keep theirs.")


def _edit(
    choices: CliOptions, kind: type[AtomicUpdate], *, if_match: str | None, fence: str | None, **fields: Any
) -> Any:
    edit = normalize_operation(kind(if_match=version_of(if_match), fence=fence_for(choices, fence), **fields))
    return ask(choices, lambda store, terms: store.edit(edit, terms), f"the change of {escape_unprintable(edit.key)!r}")


@click.command("incr", cls=DashArgumentCommand)
@click.argument("key", type=KEY)
@option("--by", type=int, default=1, help="How much to add; below 0, too.")
@option("--min", type=int, help="A smaller sum is refused, with exit code 4.")
@option("--max", type=int, help="So is a larger one.")
@_ttl_if_new
@_edit_options
@click.pass_obj
def incr_command(choices: CliOptions, /, *, key: str, **how: Any) -> None:
    """Add to the whole number at KEY, or to 0, and show the sum."""
    show_number({"key": key}, "value", _edit(choices, Incr, key=key, **how), choices.output)


@click.command("append", cls=DashArgumentCommand)
@click.argument("key", type=KEY)
@click.argument("value")
@_ttl_if_new
@option("--content-type", help="Media type of a key that this makes.")
@_edit_options
@click.pass_obj
def append_command(choices: CliOptions, /, *, value: str, **how: Any) -> None:
    """Put VALUE behind the value of KEY. VALUE may be - for stdin or @FILE."""
    show_fields(receipt_of_write(_edit(choices, Append, value=value_of(value, None), **how)), choices.output)


@click.command("touch", cls=DashArgumentCommand)
@click.argument("key", type=KEY)
@option("--ttl", metavar="DURATION", required=True, help="From now on: 30s, 5m, 7d, or never.")
@_edit_options
@click.pass_obj
def touch_command(choices: CliOptions, /, *, key: str, ttl: str, **how: Any) -> None:
    """Give the value of KEY a new time to live. Exit code 3 where there is none."""
    try:
        ttl_s = lifetime_of(ttl)
    except ValueError as fault:
        raise click.BadParameter(f"{fault}, or never", param_hint="--ttl") from None
    try:
        _edit(choices, Touch, key=key, ttl=ttl_s, **how)
    except NotFound as error:
        raise no_value(key) from error
    show_fields({"key": key, "expires_in": ttl_s}, choices.output)


@click.command("getset", cls=DashArgumentCommand)
@click.argument("key", type=KEY)
@click.argument("value")
@value_options
@_edit_options
@click.pass_obj
def getset_command(choices: CliOptions, /, *, key: str, value: str, **how: Any) -> None:
    """Write VALUE at KEY, and the value that it replaces to stdout. VALUE may be - for stdin or @FILE.

    -o json tells an empty value from none.
    """
    old = _edit(choices, GetSet, key=key, value=value_of(value, None), **how)
    if choices.output == "json":
        show_fields({"key": key, "old": old and described(old)}, "json")
    elif old is not None:
        write_bytes(old.value)
