"""The `touch` command, which changes the time to live of a key."""

from typing import Any

import click

from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.options import atomic_update_options, parse_ttl
from kvstore.cli.common.keys.requests import key_not_found, run_atomic_update
from kvstore.cli.common.options import key_command, option
from kvstore.cli.common.terminal.output import show_fields
from kvstore.errors import NotFound
from kvstore.values import Touch


@key_command("touch")
@option(
    "--ttl", metavar="DURATION", required=True, help="New time to live from now, such as 30s, 5m or 7d, or `never`."
)
@atomic_update_options
def touch_command(options: CliOptions, /, *, key: str, ttl: str, **fields: Any) -> None:
    """Set a new time to live for KEY.

    The value is not changed. Exits with code 3 if the key does not exist.
    """
    try:
        ttl_s = parse_ttl(ttl)
    except ValueError as error:
        raise click.BadParameter(f"{error}. To remove the key's expiry, use `never`.", param_hint="--ttl") from None
    try:
        run_atomic_update(options, Touch, key=key, ttl=ttl_s, **fields)
    except NotFound as error:
        raise key_not_found(key) from error
    show_fields({"key": key, "expires_in": ttl_s}, options.output)
