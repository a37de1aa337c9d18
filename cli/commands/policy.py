"""The `policy` commands, which set the history, value size limit, quota and consistency of a prefix."""

import logging
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

import click

from kvstore.api.parsers.durations import parse_duration, shortest_duration_text
from kvstore.api.parsers.text_values import size
from kvstore.cli.common.connect import with_client
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import COUNT, KEY, DashArgumentCommand, ParsedType, store_options, timed_store_options
from kvstore.cli.common.terminal.output import escape_unprintable, note, show_fields, show_rows
from kvstore.cli.common.terminal.progress import showing_client_log
from kvstore.cluster.model.policy_settings import CONSISTENCY_SETTINGS, QUOTA_SETTINGS, SETTINGS
from kvstore.values import Policy

if TYPE_CHECKING:
    from kvstore import AsyncClient

_FLAGS = [setting.flag for setting in SETTINGS]
_QUOTA_FIELDS = (*(setting.name for setting in QUOTA_SETTINGS), "keys_used", "bytes_used")
"""The fields that are shown only if there is a quota."""
_CONSISTENCY_FIELDS = tuple(setting.name for setting in CONSISTENCY_SETTINGS)
"""The fields that are shown only if one of them is set."""


@click.group("policy")
@store_options
def policy_command() -> None:
    """Set the history, size limit, quota and consistency of a prefix.

    Managing a policy requires the admin permission for its prefix. A change needs a majority, and warns about the
    members that have missed it.
    """


def _option_name(flag: str) -> str:
    return f"-{flag}" if len(flag) == 1 else f"--{flag}"


def _setting_options(command: Callable[..., None]) -> Callable[..., None]:
    for setting in reversed(SETTINGS):
        kind = {
            "count": click.INT,
            "bytes": ParsedType("size", size(setting.minimum, setting.maximum)),
            "ms": ParsedType("period", parse_duration),  # If `30` meant seconds, a forgotten unit would lose history.
            "choice": click.Choice(setting.choices),
            "replicas": COUNT,
        }[setting.unit]
        example = " Give a size such as 64KiB or 2MiB." if setting.unit == "bytes" else ""
        command = click.option(_option_name(setting.flag), type=kind, help=setting.description + example)(command)
    return command


_literal_option = click.option(
    "--literal", is_flag=True, help="Accept a PREFIX with * or with spaces around it, because the keys start that way."
)
_accept_loss_option = click.option(  # This has no environment variable, because a loss must be deliberate each time.
    "--accept-loss", is_flag=True, help="Go ahead even if history or a setting is lost that the command does not name."
)


def _no_setting_error(flags: list[str]) -> click.UsageError:
    *others, last = map(_option_name, flags)
    return click.UsageError(f"Give {', '.join(others)} or {last}. Nothing was changed.")


@policy_command.command("set", cls=DashArgumentCommand)
@click.argument("prefix", type=KEY)
@_setting_options
@_literal_option
@_accept_loss_option
@timed_store_options
@click.pass_obj
def set_command(options: CliOptions, /, prefix: str, literal: bool, accept_loss: bool, **settings: Any) -> None:
    """Set the policy of the keys that start with PREFIX.

    This replaces the prefix's previous policy, and fails with exit code 4 if that would end a setting that you leave
    out. To keep the others, use `kvstore policy update`. --keep-versions or --keep-for turns history on, and the keys
    then accept only strong writes.
    """
    if all(value is None for value in settings.values()):
        raise _no_setting_error(_FLAGS)
    _change(
        options,
        lambda client: client.set_policy(
            prefix, **settings, literal=literal, accept_loss=accept_loss, timeout=options.timeout
        ),
        "setting",
    )


@policy_command.command("update", cls=DashArgumentCommand)
@click.argument("prefix", type=KEY)
@_setting_options
@_literal_option
@_accept_loss_option
@click.option(
    "--unset",
    type=click.Choice(_FLAGS),
    metavar="SETTING",
    multiple=True,
    help=f"Remove {', '.join(_FLAGS[:-1])} or {_FLAGS[-1]}. May be repeated.",
)
@timed_store_options
@click.pass_obj
def update_command(
    options: CliOptions, /, prefix: str, unset: tuple[str, ...], literal: bool, accept_loss: bool, **settings: Any
) -> None:
    """Change some settings of the policy of PREFIX, and keep the others.

    This creates the policy if there is none, and removes it if no setting is left.
    """
    changes = {name: value for name, value in settings.items() if value is not None}
    for setting in unset:
        if changes.setdefault(setting.replace("-", "_"), None) is not None:
            raise click.UsageError(f"Give either {_option_name(setting)} or --unset {setting}. Nothing was changed.")
    if not changes:
        raise _no_setting_error([*_FLAGS, "unset"])
    _change(
        options,
        lambda client: client.update_policy(
            prefix, **changes, literal=literal, accept_loss=accept_loss, timeout=options.timeout
        ),
        "updating",
    )


def _with_warnings[Result](options: CliOptions, call: Callable[[AsyncClient], Awaitable[Result]], verb: str) -> Result:
    with showing_client_log(lambda text: note(f"kvstore: warning: {escape_unprintable(text)}"), logging.WARNING):
        return with_client(options, call, f"{verb} the policy")


def _change(options: CliOptions, call: Callable[[AsyncClient], Awaitable[Policy]], verb: str) -> None:
    policy = _with_warnings(options, call, verb)
    show_fields(_policy_fields(policy, _columns([policy])), options.output)


@policy_command.command("show", cls=DashArgumentCommand)
@click.argument("prefix", type=KEY)
@timed_store_options
@click.pass_obj
def show_command(options: CliOptions, prefix: str) -> None:
    """Show the policy of PREFIX, without the settings that it inherits from shorter prefixes."""
    policies = with_client(options, lambda client: client.policies(timeout=options.timeout))
    if (policy := next((each for each in policies if each.prefix == prefix), None)) is None:
        raise CommandFailed(
            f"Not found: the prefix {escape_unprintable(prefix)!r} has no policy that you may administer; "
            "`kvstore policy list` shows the existing ones",
            ExitCode.NOT_FOUND,
        )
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
@_accept_loss_option
@timed_store_options
@click.pass_obj
def remove_command(options: CliOptions, prefix: str, accept_loss: bool) -> None:
    """Remove the policy of PREFIX.

    Its keys then follow the policies of shorter prefixes. If those keep less history or have a weaker default level,
    the command fails with exit code 4. If they keep none, the recorded history stays until you erase it. Removing a
    policy that does not exist succeeds.
    """
    removed = _with_warnings(
        options,
        lambda client: client.remove_policy(prefix, accept_loss=accept_loss, timeout=options.timeout),
        "removing",
    )
    show_fields({"prefix": prefix, "removed": removed}, options.output)


def _columns(policies: list[Policy]) -> list[str]:
    has_quota = any(getattr(policy, setting.name) for policy in policies for setting in QUOTA_SETTINGS)
    has_consistency = any(getattr(policy, name) for policy in policies for name in _CONSISTENCY_FIELDS)
    hidden = (*(() if has_quota else _QUOTA_FIELDS), *(() if has_consistency else _CONSISTENCY_FIELDS))
    return [name for name in Policy.__struct_fields__ if name not in hidden]


def _policy_fields(policy: Policy, columns: list[str]) -> dict[str, Any]:
    fields = {name: getattr(policy, name) for name in columns}
    durations = [setting.name for setting in SETTINGS if setting.unit == "ms" and fields.get(setting.name)]
    return fields | {name: shortest_duration_text(fields[name]) for name in durations}
