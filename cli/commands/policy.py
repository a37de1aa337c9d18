"""The `policy` commands, which turn on history and limit the size of values for a prefix."""

from __future__ import annotations

from typing import Any

import click
from msgspec.structs import asdict

from kvstore.api.durations import parse_duration, shortest_duration_text
from kvstore.api.limits import VALUE_BYTES_CEILING
from kvstore.api.text_values import size
from kvstore.cli.common.connect import with_client
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import KEY, DashArgumentCommand, ParsedType, store_options, timed_store_options
from kvstore.cli.common.terminal.output import show_fields, show_rows
from kvstore.values import Policy


@click.group("policy")
@store_options
def policy_command() -> None:
    """Turn on history or limit the size of values for a prefix.

    Managing a policy requires the admin permission for its prefix. To change one, all members must be up.
    """


@policy_command.command("set", cls=DashArgumentCommand)
@click.argument("prefix", type=KEY)
@click.option("--keep-versions", type=int, help="Entries to keep in each key's history, from 1 to 1000.")
@click.option(
    "--keep-for",
    type=ParsedType("period", parse_duration),  # If `30` meant seconds, a forgotten unit would discard the history.
    help="How long to keep an entry after a newer one has replaced it, such as 30d. [default: no time limit]",
)
@click.option(
    "--value-bytes-max",
    type=ParsedType("size", size(1, VALUE_BYTES_CEILING)),
    help="Reject larger values, such as 64KiB.",
)
@timed_store_options
@click.pass_obj
def set_command(options: CliOptions, /, prefix: str, **settings: Any) -> None:
    """Set the policy of the keys that start with PREFIX.

    This replaces all settings of the prefix's previous policy. --keep-versions or --keep-for turns history on, and the
    keys then accept only strong writes.
    """
    if all(value is None for value in settings.values()):
        raise click.UsageError("Give --keep-versions, --keep-for or --value-bytes-max. Nothing was changed.")
    policy = with_client(
        options, lambda client: client.set_policy(prefix, **settings, timeout=options.timeout), "setting the policy"
    )
    show_fields(_policy_fields(policy), options.output)


@policy_command.command("list")
@timed_store_options
@click.pass_obj
def list_command(options: CliOptions) -> None:
    """List the policies of the prefixes that you administer."""
    policies = with_client(options, lambda client: client.policies(timeout=options.timeout))
    show_rows("policies", [*map(_policy_fields, policies)], Policy.__struct_fields__, options.output)


@policy_command.command("remove", cls=DashArgumentCommand)
@click.argument("prefix", type=KEY)
@timed_store_options
@click.pass_obj
def remove_command(options: CliOptions, prefix: str) -> None:
    """Remove the policy of PREFIX.

    The recorded history stays until you erase it. Removing a policy that does not exist succeeds.
    """
    removed = with_client(
        options, lambda client: client.remove_policy(prefix, timeout=options.timeout), "removing the policy"
    )
    show_fields({"prefix": prefix, "removed": removed}, options.output)


def _policy_fields(policy: Policy) -> dict[str, Any]:
    return asdict(policy) | {"keep_for": policy.keep_for and shortest_duration_text(policy.keep_for)}
