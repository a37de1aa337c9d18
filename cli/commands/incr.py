"""The `incr` command, which atomically adds to an integer value."""

from typing import Any

from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.options import atomic_update_options, ttl_if_new_option
from kvstore.cli.common.keys.requests import run_atomic_update
from kvstore.cli.common.keys.results import show_number
from kvstore.cli.common.options import explicit_consistency_option, key_command, option
from kvstore.values import Incr


@key_command("incr")
@option("--by", type=int, default=1, help="Amount to add. It may be negative.")
@option("--min", type=int, help="Change nothing and exit with code 4 if the result would be less than this.")
@option("--max", type=int, help="Change nothing and exit with code 4 if the result would be greater than this.")
@ttl_if_new_option
@explicit_consistency_option
@atomic_update_options
def incr_command(options: CliOptions, /, *, key: str, **fields: Any) -> None:
    """Atomically add to the integer at KEY.

    Prints the new value. A key that does not exist counts as 0.
    """
    show_number({"key": key}, "value", run_atomic_update(options, Incr, key=key, **fields), options.output)
