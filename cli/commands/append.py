"""The `append` command, which atomically appends bytes to a value."""

from typing import Any

import click

from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.options import atomic_update_options, ttl_if_new_option
from kvstore.cli.common.keys.requests import run_atomic_update
from kvstore.cli.common.keys.results import write_result_fields
from kvstore.cli.common.keys.value_files import read_value
from kvstore.cli.common.options import explicit_consistency_option, key_command, option
from kvstore.cli.common.terminal.output import show_fields
from kvstore.values import Append


@key_command("append")
@click.argument("value")
@ttl_if_new_option
@option("--content-type", help="Media type of the value if this command creates the key.")
@explicit_consistency_option
@atomic_update_options
def append_command(options: CliOptions, /, *, value: str, **fields: Any) -> None:
    """Atomically append VALUE to the value of KEY.

    A key that does not exist is created. As VALUE, - reads from stdin and @FILE reads from a file.
    """
    written = run_atomic_update(options, Append, value=read_value(value, None), **fields)
    show_fields(write_result_fields(written), options.output)
