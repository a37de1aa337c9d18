"""The `elect` command, which runs leader elections on top of locks."""

from typing import Any

import click

from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.locks.options import TokenCommand, holder_parameters, lease_options, name_argument
from kvstore.cli.common.locks.requests import (
    LEADERSHIP,
    acquire_lease,
    fetch_held_lock,
    format_seconds,
    renew_or_release,
)
from kvstore.cli.common.options import DashArgumentCommand, common_options, option, timed_store_options
from kvstore.cli.common.terminal.output import show_fields


@click.group("elect")
@common_options
def elect_command() -> None:
    """Elect a leader, and renew or give up leadership.

    The leader of the election NAME is the holder of the lock NAME, and the leader's term is the lock's fencing token. A
    write with `put --fence NAME=TERM` is rejected once a later leader has made a fenced write to the same key.

    To run a command as the leader, use `kvstore lock run NAME -- COMMAND`. Add `--wait forever` to wait as a standby.
    Exit code 4 means that another client is the leader, or that the leadership was lost.
    """


@elect_command.command("campaign", cls=DashArgumentCommand)
@name_argument
@lease_options
@option(
    "--candidate", help="Name under which others see this candidate. [default: user@host:pid of the parent process]"
)
@timed_store_options
@click.pass_obj
def campaign_command(options: CliOptions, /, *, name: str, candidate: str | None, **lease_settings: Any) -> None:
    """Try to become the leader of the election NAME.

    Prints the term, and the token that `elect renew` and `elect resign` need. Without --wait, the command tries once.
    It does not renew the lease: use `elect renew`, or use `lock run NAME --wait forever -- COMMAND` to stay the leader
    for as long as a command runs.
    """
    lease = acquire_lease(options, LEADERSHIP, name, candidate, permits=1, **lease_settings)
    fields = {"name": name, "leader": lease.owner, "term": lease.fence, "token": lease.token}
    show_fields({**fields, "ttl": format_seconds(lease.ttl)}, options.output)


@elect_command.command("renew", cls=TokenCommand)
@holder_parameters
@click.pass_obj
def renew_command(options: CliOptions, *, name: str, token: str) -> None:
    """Renew the leader's lease in the election NAME.

    TOKEN is the token that `elect campaign` printed. Give - to read it from stdin, or set KVSTORE_LOCK_TOKEN.
    """
    renew_or_release(options, "renewed", LEADERSHIP, name, token)


@elect_command.command("resign", cls=TokenCommand)
@holder_parameters
@click.pass_obj
def resign_command(options: CliOptions, *, name: str, token: str) -> None:
    """Give up the leadership of NAME to the next candidate.

    TOKEN is the token that `elect campaign` printed. Give - to read it from stdin, or set KVSTORE_LOCK_TOKEN.
    """
    renew_or_release(options, "resigned", LEADERSHIP, name, token)


@elect_command.command("leader", cls=DashArgumentCommand)
@name_argument
@timed_store_options
@click.pass_obj
def leader_command(options: CliOptions, *, name: str) -> None:
    """Show the current leader of the election NAME.

    Also prints the term, the lease and the number of waiting candidates. Exits with code 3 if there is no leader.
    """
    info = fetch_held_lock(options, LEADERSHIP, name)
    fields = {"name": name, "leader": info.holder, "term": info.fence, "lease": format_seconds(info.ttl)}
    show_fields({**fields, "expires_in": info.expires_in, "candidates": info.waiters}, options.output)
