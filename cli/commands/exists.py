"""The `exists` command, which checks whether a key exists."""

from __future__ import annotations

from kvstore.cli.common.errors import ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.requests import run_request
from kvstore.cli.common.options import file_option, key_command, request_options
from kvstore.cli.common.terminal.output import show_fields


@key_command("exists")
@file_option
@request_options
def exists_command(options: CliOptions, *, key: str) -> ExitCode:
    """Check whether KEY exists, without fetching its value.

    Exits with code 0 if the key exists, and with code 3 if it does not.
    """
    exists = run_request(options, lambda store, call_options: store.exists(key, call_options))
    show_fields({"key": key, "exists": exists}, options.output)
    return ExitCode.DONE if exists else ExitCode.NOT_FOUND
