"""The `put` command, which writes the value of one key."""

from typing import Any

import click

from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.options import (
    fence_option,
    if_match_option,
    parse_if_match,
    resolve_fence,
    value_file_option,
    value_options,
)
from kvstore.cli.common.keys.requests import write_and_show
from kvstore.cli.common.keys.value_files import read_value
from kvstore.cli.common.options import key_command, option, writing_options
from kvstore.values import Put


@key_command("put")
@click.argument("value", required=False)
@value_file_option("Read the value from this file, or from stdin for -.")
@if_match_option
@option("--create", is_flag=True, help="Write only if the key does not exist yet.")
@fence_option
@value_options
@writing_options
def put_command(
    options: CliOptions, /, *, key: str, value: str | None, file: str | None, fence: str | None, **put_fields: Any
) -> None:
    """Set KEY to VALUE.

    Prints the new version and the replicas that acknowledged the write. As VALUE, - reads from stdin and @FILE reads
    from a file. If KEY or VALUE looks like an option, put -- before it: kvstore put KEY -- --help
    """
    if_match = put_fields.pop("if_match")
    if if_match is not None and put_fields["create"]:
        raise click.UsageError(
            "Conflicting options: --create requires that the key does not exist, and --if-match requires that it does"
        )
    put = Put(key, read_value(value, file), parse_if_match(if_match), fence=resolve_fence(options, fence), **put_fields)
    write_and_show(options, put)
