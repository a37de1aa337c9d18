"""The command line of `kvstore history`."""

from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING

import click

from kvstore.cli.commands.history.render import read_newest, show_changes, show_diffs, show_json
from kvstore.cli.common.connect import with_client
from kvstore.cli.common.errors import CommandFailed
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.options import refuse_inherited_fence
from kvstore.cli.common.options import KEY, DashArgumentCommand, option, timed_store_options
from kvstore.cli.common.terminal.confirmation import confirm, yes_option
from kvstore.cli.common.terminal.output import show_fields, wants_json
from kvstore.cli.common.times import PAST_TIME
from kvstore.values import HistoryGap, LowerBound

if TYPE_CHECKING:
    from kvstore.client.async_client import AsyncClient


@click.command("history", cls=DashArgumentCommand)
@click.argument("key", type=KEY, required=False)
@click.option("--prefix", type=KEY, metavar="PREFIX", help="Use all keys that start with PREFIX, also deleted ones.")
@click.option(
    "--since",
    type=PAST_TIME,
    help="With --prefix, list only the changes since this time, such as '2026-05-04 09:30 UTC', or 1h30m for that long "
    "ago.",
)
@option("--limit", type=click.IntRange(1), help="Show only this many of the newest entries.")
@click.option("--erase", is_flag=True, help="Erase the whole history of the key or prefix, and keep current values.")
@click.option("--all", "everything", is_flag=True, help="Allow --erase with an empty --prefix, which means every key.")
@yes_option
@timed_store_options
@click.pass_obj
def history_command(
    options: CliOptions,
    *,
    key: str | None,
    prefix: str | None,
    since: datetime | None,
    limit: int | None,
    erase: bool,
    everything: bool,
    yes: bool,
) -> None:
    """Show who changed KEY or the keys with a prefix, when and how.

    \b
      kvstore history KEY                        show each change with a diff
      kvstore history --prefix P [--since TIME]  list the changes under a prefix

    The newest change comes first. For KEY, the JSON output has the complete values instead of diffs. Changes are
    recorded only after `kvstore policy set` has turned history on. With --prefix, the exit code is 1 if changes may be
    missing, because history was off, or entries were trimmed or erased.
    """
    refuse_inherited_fence("A request for history")
    if erase and (limit is not None or since is not None):
        flag = "--limit" if since is None else "--since"
        raise click.UsageError(f"--erase erases all entries, so it cannot take {flag}. Nothing was erased.")
    if key is not None and prefix is None and since is None and not everything:
        if erase:
            _erase_key(options, key, yes=yes)
        else:
            show = show_json if wants_json(options.output) else show_diffs
            with_client(options, lambda client: show(client.history(key, timeout=options.timeout), limit))
    elif key is not None or prefix is None:
        raise click.UsageError("Give either KEY or --prefix; --since and --all require --prefix. Nothing was changed.")
    elif not erase:
        _list_changes(options, prefix, since, limit)
    elif prefix or everything:
        _erase_prefix(options, prefix, yes=yes)
    else:
        raise click.UsageError("--prefix is empty. Nothing was erased. To erase the history of every key, add --all.")


def _list_changes(options: CliOptions, prefix: str, since: datetime | None, limit: int | None) -> None:
    gaps: list[HistoryGap] = []
    changes = with_client(
        options,
        lambda client: read_newest(
            client.prefix_history(prefix, since, on_gap=gaps.append, timeout=options.timeout), limit
        ),
    )
    show_changes(changes, gaps, options.output)
    # The newest changes are all there if every gap ends before the oldest of them.
    oldest = changes[-1].time if len(changes) == limit else None
    gaps = [gap for gap in gaps if oldest is None or gap.until is None or gap.until > oldest]
    if not gaps or (since is None and _is_inventory(prefix, gaps)):
        return
    has_only_ended = all(gap.reason == "off" and gap.until is not None for gap in gaps)
    if not (since and has_only_ended and with_client(options, partial(_is_new, prefix, since, options.timeout))):
        raise CommandFailed("Incomplete history: changes may be missing from the list, for the reasons above.")


def _is_inventory(prefix: str, gaps: list[HistoryGap]) -> bool:
    """Return True for a list of all histories in a store that records only some keys, if no limit has trimmed one."""
    others = {(gap.reason, gap.until is None) for gap in gaps if gap.reason != "erased"}
    return not prefix and others == {("off", True)}


async def _is_new(prefix: str, since: datetime, timeout_s: float | None, client: AsyncClient) -> bool:
    """Return True if history has been on ever since the prefix got its first keys, as far as the store can tell."""
    gaps: list[HistoryGap] = []
    await read_newest(client.prefix_history(prefix, on_gap=gaps.append, timeout=timeout_s), 1)
    reasons = {step.reason async for step in client.plan_rollback(prefix, since, timeout=timeout_s)}
    return not gaps and reasons == {"before-policy"}


def _erase_key(options: CliOptions, key: str, *, yes: bool) -> None:
    if not yes:
        confirm(f"Erase the history of {key!r}? This cannot be undone.")
    change = f"erasing the history of {key!r}"
    erased = with_client(options, lambda client: client.erase_history(key, timeout=options.timeout), change)
    show_fields({"key": key, "erased": erased}, options.output)


def _erase_prefix(options: CliOptions, prefix: str, *, yes: bool) -> None:
    keys = f"all keys that start with {prefix!r}" if prefix else "all keys"
    if not yes:
        confirm(f"Erase the history of {keys}, including deleted keys? This cannot be undone.")
    change = f"erasing the history of {keys}"
    erased = with_client(options, lambda client: client.erase_prefix_history(prefix, timeout=options.timeout), change)
    bound = {"is_lower_bound": True} if isinstance(erased, LowerBound) else {}
    show_fields({"prefix": prefix, "erased": int(erased), **bound}, options.output)
