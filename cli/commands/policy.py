"""The `policy` commands, which turn on history, limit the size of values and set a quota for a prefix."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

import click

from kvstore.api.limits import VALUE_BYTES_CEILING
from kvstore.api.settings.durations import parse_duration, shortest_duration_text
from kvstore.api.settings.text_values import size
from kvstore.cli.common.connect import with_client
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import KEY, DashArgumentCommand, ParsedType, store_options, timed_store_options
from kvstore.cli.common.terminal.output import escape_unprintable, note, show_fields, show_rows
from kvstore.cli.common.terminal.progress import showing_client_log
from kvstore.cluster.model.policies import QUOTA_MAX
from kvstore.values import Policy

if TYPE_CHECKING:
    from kvstore import AsyncClient

_QUOTA_FIELDS = ("keys_max", "bytes_max", "keys_used", "bytes_used")
"""The fields that are shown only if there is a quota."""


@click.group("policy")
@store_options
def policy_command() -> None:
    """Set the history, value size limit and quota of a prefix.

    Managing a policy requires the admin permission for its prefix. To change one, all members must be up.
    """


def _setting_options(command: Callable[..., None]) -> Callable[..., None]:
    keep_versions = click.option(
        "--keep-versions", type=int, help="Entries to keep in each key's history, from 1 to 1000."
    )
    keep_for = click.option(
        "--keep-for",
        type=ParsedType("period", parse_duration),  # If `30` meant seconds, a forgotten unit would discard the history.
        help="How long to keep an entry after a newer one has replaced it, such as 30d.",
    )
    value_bytes_max = click.option(
        "--value-bytes-max",
        type=ParsedType("size", size(1, VALUE_BYTES_CEILING)),
        help="Reject larger values, such as 64KiB.",
    )
    keys_max = click.option("--keys-max", type=int, help="The most keys that the prefix may hold.")
    bytes_max = click.option(
        "--bytes-max",
        type=ParsedType("size", size(1, QUOTA_MAX)),
        help="The most bytes of keys, values and history that the prefix may hold, such as 2GiB.",
    )
    return keep_versions(keep_for(value_bytes_max(keys_max(bytes_max(command)))))


@policy_command.command("set", cls=DashArgumentCommand)
@click.argument("prefix", type=KEY)
@_setting_options
@timed_store_options
@click.pass_obj
def set_command(options: CliOptions, /, prefix: str, **settings: Any) -> None:
    """Set the policy of the keys that start with PREFIX.

    This replaces all settings of the prefix's previous policy, and warns if that turns one off. To keep the others, use
    `kvstore policy update`. --keep-versions or --keep-for turns history on, and the keys then accept only strong
    writes.
    """
    if all(value is None for value in settings.values()):
        raise click.UsageError(
            "Give --keep-versions, --keep-for, --value-bytes-max, --keys-max or --bytes-max. Nothing was changed."
        )
    _change(options, lambda client: client.set_policy(prefix, **settings, timeout=options.timeout), "setting")


@policy_command.command("update", cls=DashArgumentCommand)
@click.argument("prefix", type=KEY)
@_setting_options
@click.option(
    "--unset",
    type=click.Choice(["keep-versions", "keep-for", "value-bytes-max", "keys-max", "bytes-max"]),
    metavar="SETTING",
    multiple=True,
    help="Remove keep-versions, keep-for, value-bytes-max, keys-max or bytes-max. May be repeated.",
)
@timed_store_options
@click.pass_obj
def update_command(options: CliOptions, /, prefix: str, unset: tuple[str, ...], **settings: Any) -> None:
    """Change some settings of the policy of PREFIX, and keep the others.

    This creates the policy if there is none, and removes it if no setting is left.
    """
    changes = {name: value for name, value in settings.items() if value is not None}
    for setting in unset:
        if changes.setdefault(setting.replace("-", "_"), None) is not None:
            raise click.UsageError(f"Give either --{setting} or --unset {setting}. Nothing was changed.")
    if not changes:
        raise click.UsageError(
            "Give --keep-versions, --keep-for, --value-bytes-max, --keys-max, --bytes-max or --unset. "
            "Nothing was changed."
        )
    _change(options, lambda client: client.update_policy(prefix, **changes, timeout=options.timeout), "updating")


def _change(options: CliOptions, call: Callable[[AsyncClient], Awaitable[Policy]], verb: str) -> None:
    with showing_client_log(lambda text: note(f"kvstore: warning: {escape_unprintable(text)}"), logging.WARNING):
        policy = with_client(options, call, f"{verb} the policy")
    show_fields(_policy_fields(policy, _columns([policy])), options.output)


@policy_command.command("list")
@timed_store_options
@click.pass_obj
def list_command(options: CliOptions) -> None:
    """List the policies of the prefixes that you administer, and the usage of their quotas."""
    policies = with_client(options, lambda client: client.policies(timeout=options.timeout))
    columns = _columns(policies)
    show_rows("policies", [_policy_fields(policy, columns) for policy in policies], columns, options.output)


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


def _columns(policies: list[Policy]) -> list[str]:
    has_quota = any(policy.keys_max or policy.bytes_max for policy in policies)
    return [name for name in Policy.__struct_fields__ if has_quota or name not in _QUOTA_FIELDS]


def _policy_fields(policy: Policy, columns: list[str]) -> dict[str, Any]:
    fields = {name: getattr(policy, name) for name in columns}
    return fields | {"keep_for": policy.keep_for and shortest_duration_text(policy.keep_for)}
