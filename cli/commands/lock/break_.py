"""The `lock break` command, which takes a lock away from its holder without the holder's lock token."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

import click
from msgspec import to_builtins

from kvstore.cli.common.connect import with_store
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.locks.options import name_argument
from kvstore.cli.common.options import DashArgumentCommand, timed_store_options
from kvstore.cli.common.signals import track_change
from kvstore.cli.common.terminal.output import escape_unprintable, show_fields, wants_json
from kvstore.errors import OutcomeUnknown, Unavailable

if TYPE_CHECKING:
    from kvstore.backends.store import Store
    from kvstore.cluster.model.locks.outcomes import BreakResult, HolderIdentity


@click.command("break", cls=DashArgumentCommand)
@name_argument
# The option has no environment variable, because `lock run` sets KVSTORE_FENCE for another purpose.
@click.option(
    "--fence",
    "fences",
    type=click.IntRange(min=1),
    metavar="NUMBER",
    multiple=True,
    help="Remove only the holder with this fencing token or election term. Can be repeated. [default: all holders]",
)
@timed_store_options
@click.pass_obj
def break_command(options: CliOptions, *, name: str, fences: tuple[int, ...]) -> None:
    """Take the lock or election NAME away from its holder.

    The next waiter gets the lock at once, with a higher fencing token. The old holder keeps working until its next
    renewal fails, so stop that process first unless it uses fencing tokens. Needs the `admin` permission.

    In a script, pass --fence, so that running the command again cannot remove the next holder. Exits with code 3 if
    the lock is free, and with code 4 if no holder has a given fencing token.
    """
    shown_name = repr(escape_unprintable(name))

    async def send(store: Store) -> tuple[list[HolderIdentity], int]:
        before = await _read_lock(store, name, options.timeout)
        targets = _select(before.holders, fences, shown_name)
        pinned = [holder.fence for holder in targets]
        try:
            request = store.break_lock(name, pinned, timeout_s=options.timeout)
            after = await track_change(f"breaking the lock {shown_name}", request)
        except OutcomeUnknown as error:
            flags = " ".join(f"--fence {fence}" for fence in pinned)
            raise CommandFailed(
                f"Outcome unknown: the lock {shown_name} may have been broken, or may still be. To retry without "
                f"removing the next holder, run the command with {flags}",
                ExitCode.UNKNOWN,
            ) from error
        if after.fence == before.fence:  # The holders left by themselves, so the fencing token was not raised.
            _select(after.holders, pinned, shown_name)
        # After a lost response, the retry finds the holders already removed, and so it reports none.
        return list(after.broken or targets), after.fence

    broken, fence = with_store(options, send)  # A missing file has no locks, so it is not created.
    holders = to_builtins(broken) if wants_json(options.output) else _describe(broken)
    show_fields({"name": name, "broken": holders, "fence": fence}, options.output)


async def _read_lock(store: Store, name: str, timeout_s: float | None) -> BreakResult:
    """Return a lock's holders and fencing token. Unlike lock_info(), this needs only the `admin` permission."""
    try:
        return await store.break_lock(name, [], timeout_s=timeout_s)
    except OutcomeUnknown as error:
        raise Unavailable("Timeout: the holders of the lock could not be read. Nothing was changed.") from error


def _select(holders: Sequence[HolderIdentity], fences: Sequence[int], shown_name: str) -> list[HolderIdentity]:
    """Return the holders to remove. Raise CommandFailed if the lock is free, or if no holder has one of `fences`."""
    if not holders:
        raise CommandFailed(f"Not found: nobody holds the lock {shown_name}", ExitCode.NOT_FOUND)
    if missing := set(fences) - {holder.fence for holder in holders}:
        raise CommandFailed(
            f"Condition failed: no holder of the lock {shown_name} has the fencing token {min(missing)}. Nothing was "
            f"changed. The lock is held by {escape_unprintable(_describe(holders))}",
            ExitCode.CONDITION_FAILED,
        )
    return [holder for holder in holders if not fences or holder.fence in fences]


def _describe(holders: Sequence[HolderIdentity]) -> str:
    return ", ".join(f"{holder.owner} (fence {holder.fence})" for holder in holders)
