"""The `getset` command, which atomically replaces a value and returns the old one."""

from typing import Any

import click

from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.options import atomic_update_options, value_options
from kvstore.cli.common.keys.requests import run_atomic_update
from kvstore.cli.common.keys.results import entry_fields
from kvstore.cli.common.keys.value_files import read_value
from kvstore.cli.common.options import key_command
from kvstore.cli.common.terminal.output import show_fields, write_bytes
from kvstore.values import GetSet


@key_command("getset")
@click.argument("value")
@value_options
@atomic_update_options
def getset_command(options: CliOptions, /, *, key: str, value: str, **fields: Any) -> None:
    """Atomically set KEY to VALUE and print the old value.

    As VALUE, - reads from stdin and @FILE reads from a file. Use -o json to distinguish an empty old value from a key
    that did not exist.
    """
    old = run_atomic_update(options, GetSet, key=key, value=read_value(value, None), **fields)
    if options.output == "json":
        show_fields({"key": key, "old": old and entry_fields(old)}, "json")
    elif old is not None:
        write_bytes(old.value)
