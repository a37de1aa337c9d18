"""The `lock` command group, with the subcommands `acquire`, `renew`, `release`, `break`, `show` and `list`."""

from typing import TYPE_CHECKING, Any

import click
from msgspec.structs import asdict

from kvstore.cli.commands.lock.break_ import break_command
from kvstore.cli.commands.lock.run import run_command
from kvstore.cli.common.connect import with_store
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.locks.options import (
    TokenCommand,
    holder_parameters,
    lease_options,
    name_argument,
    permits_option,
)
from kvstore.cli.common.locks.requests import LOCK, acquire_lease, fetch_held_lock, format_seconds, renew_or_release
from kvstore.cli.common.options import KEY, DashArgumentCommand, common_options, option, timed_store_options
from kvstore.cli.common.terminal.output import escape_unprintable, note, show_fields, show_rows

if TYPE_CHECKING:
    from kvstore.values import Holder, LockInfo


@click.group("lock")
@common_options
def lock_command() -> None:
    """Acquire, renew, release, break and inspect locks.

    A lock has one holder at a time (or up to N with --permits N), and is freed when the holder's lease expires. Each
    grant comes with a fencing token, a number that is higher than that of every earlier grant. A `get` or `put` with
    --fence LOCK=NUMBER is rejected once a later holder has read or written the same key with its own fencing token.

    `lock run` acquires, renews and releases a lock around a command, and passes the fencing token to that command.
    Exit code 4 means that another client holds the lock, or that the lock was lost.
    """


lock_command.add_command(run_command)
lock_command.add_command(break_command)


@lock_command.command("acquire", cls=DashArgumentCommand)
@name_argument
@lease_options
@option("--owner", help="Name under which others see the holder. [default: user@host:pid of the parent process]")
@permits_option
@timed_store_options
@click.pass_obj
def acquire_command(options: CliOptions, /, *, name: str, owner: str | None, **lease_settings: Any) -> None:
    """Acquire the lock NAME.

    Prints the lock token (`token`), which you need to renew or release the lock, and the fencing token (`fence`). The
    lease is not renewed automatically: call `lock renew`, or use `lock run` instead.
    """
    lease = acquire_lease(options, LOCK, name, owner, **lease_settings)
    show_fields({**asdict(lease), "ttl": format_seconds(lease.ttl)}, options.output)


@lock_command.command("renew", cls=TokenCommand)
@holder_parameters
@click.pass_obj
def renew_command(options: CliOptions, *, name: str, token: str) -> None:
    """Renew the lease on the lock NAME.

    TOKEN is the token that `lock acquire` printed. Give - to read it from stdin, or set KVSTORE_LOCK_TOKEN.
    """
    renew_or_release(options, "renewed", LOCK, name, token)


@lock_command.command("release", cls=TokenCommand)
@holder_parameters
@click.pass_obj
def release_command(options: CliOptions, *, name: str, token: str) -> None:
    """Release the lock NAME.

    TOKEN is the token that `lock acquire` printed. Give - to read it from stdin, or set KVSTORE_LOCK_TOKEN.
    """
    renew_or_release(options, "released", LOCK, name, token)


@lock_command.command("show", cls=DashArgumentCommand)
@name_argument
@timed_store_options
@click.pass_obj
def show_command(options: CliOptions, *, name: str) -> None:
    """Show who holds the lock NAME.

    Also prints the fencing token, the time left on the lease and the number of waiters. Exits with code 3 if the lock
    is free.
    """
    lock = fetch_held_lock(options, LOCK, name)
    show_fields(_lock_fields(lock), options.output)
    _note_stuck_holders(lock)


@lock_command.command("list", cls=DashArgumentCommand)
@click.argument("prefix", type=KEY, default="")
@timed_store_options
@click.pass_obj
def list_command(options: CliOptions, *, prefix: str) -> None:
    """List the held locks whose names start with PREFIX."""
    locks = with_store(options, lambda store: store.locks(prefix, timeout_s=options.timeout))
    columns = ("name", "holder", "fence", "lease", "expires_in", "waiters", "permits")
    show_rows("locks", list(map(_lock_fields, locks)), columns, options.output)
    for lock in locks:
        _note_stuck_holders(lock)


def _note_stuck_holders(lock: LockInfo) -> None:
    for holder in lock.holders:
        if holder.stuck:
            cause = f"{holder.owner} (fence {holder.fence}) holds {lock.name}, and has not renewed its lease on time."
            note(f"Lock may be stuck: {escape_unprintable(cause)} The next waiter gets the lock when that lease ends.")


def _lock_fields(info: LockInfo | Holder) -> dict[str, Any]:
    """Return the output fields for a lock or for one of its holders, with the same names as in the HTTP API."""
    fields = {"lease" if name == "ttl" else name: value for name, value in asdict(info).items()}
    remaining_s = None if info.expires_in is None else round(info.expires_in, 1)
    fields |= {"lease": format_seconds(info.ttl), "expires_in": remaining_s}
    holders = fields.pop("holders", ())
    if fields.pop("stuck", False) or any(holder.stuck for holder in holders):
        fields["stuck"] = True
    if len(holders) == 0 or fields["permits"] == 1:
        return fields
    return {**fields, "holders": [*map(_lock_fields, holders)]}
