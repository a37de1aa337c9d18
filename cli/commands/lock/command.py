"""`kvstore lock`, `elect` and `vote`: a leader is who holds the lock, and its term is the lock's fence."""

from __future__ import annotations

import json
import os
from typing import TYPE_CHECKING, Any

import click
from msgspec.structs import asdict

from kvstore.cli.commands.lock.run import (
    TokenCommand,
    default_owner,
    held,
    lease_options,
    name_argument,
    permits_option,
    run_command,
    token_argument,
    token_of,
)
from kvstore.cli.common.connect import with_store
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import (
    KEY,
    DashArgumentCommand,
    combine_options,
    common_options,
    option,
    store_options,
    timeout_option,
)
from kvstore.cli.common.output import escape_unprintable, show_fields, show_rows
from kvstore.cli.common.signals import track_change
from kvstore.errors import LockHeld

if TYPE_CHECKING:
    from kvstore.backends.store import Store
    from kvstore.values import Decision, Holder, LockInfo, LockLease

_on_store = combine_options([timeout_option, store_options])
_of_holder = combine_options([name_argument, token_argument, _on_store])


@click.group("lock")
@common_options
def lock_command() -> None:
    """Take, renew, give back and look at locks, on nodes or on a file.

    A lock has one holder (or --permits N) at a time, for as long as its lease lasts. Each grant comes with a fence, a
    number that only grows: `get` and `put` with --fence LOCK=NUMBER are refused once a later holder has read or written
    so. `lock run` does all of this around a command. Exit code 4 when the lock is held by others, or lost.
    """


lock_command.add_command(run_command)


@click.group("elect")
@common_options
def elect_command() -> None:
    """Elect a leader and keep it, on nodes or on a file.

    The leader of NAME is the holder of the lock NAME, and its term is the lock's fence: a write with
    `put --fence NAME=TERM` is refused once a later leader has written. So `lock run NAME -- COMMAND` runs a command
    as leader; with `--wait forever` it is a standby until then. Exit code 4 when another leads, or the lead is lost.
    """


@lock_command.command("acquire", cls=DashArgumentCommand)
@name_argument
@lease_options
@option("--owner", help="Who holds it, for others to see. [default: user@host:pid of the caller]")
@permits_option
@_on_store
@click.pass_obj
def acquire_command(choices: CliOptions, /, *, name: str, owner: str | None, **wishes: Any) -> None:
    """Take the lock NAME and show its token, which renews and releases it, and its fence.

    Nobody renews it unless asked: see `lock renew`, or `lock run`, which does.
    """
    lease = _taken(choices, "the lock", name, owner, **wishes)
    show_fields({**asdict(lease), "ttl": _seconds(lease.ttl)}, choices.output)


@elect_command.command("campaign", cls=DashArgumentCommand)
@name_argument
@lease_options
@option("--candidate", help="Who wants to lead, for others to see. [default: user@host:pid of the caller]")
@_on_store
@click.pass_obj
def campaign_command(choices: CliOptions, /, *, name: str, candidate: str | None, **wishes: Any) -> None:
    """Lead NAME, if need be after its leader, and show the term and the token that renews it.

    Without --wait, the command tries once. It does not renew the lease: use `elect renew`, or use
    `lock run NAME --wait forever -- COMMAND` to lead for as long as a command runs.
    """
    lease = _taken(choices, "the lead of", name, candidate, permits=1, **wishes)
    fields = {"name": name, "leader": lease.owner, "term": lease.fence, "token": lease.token}
    show_fields({**fields, "ttl": _seconds(lease.ttl)}, choices.output)


def _taken(
    choices: CliOptions, what: str, name: str, owner: str | None, *, ttl: float, wait: float, permits: int
) -> LockLease:
    """what: `the lock` or `the lead of`. Raises CommandFailed where others hold it."""
    who = default_owner(os.getppid()) if owner is None else owner  # who called us goes on; we don't

    async def take(store: Store) -> LockLease:
        grant = store.acquire(name, owner=who, ttl_s=ttl, wait_s=wait, permits=permits, timeout_s=choices.timeout)
        return await track_change(f"taking {what} {escape_unprintable(name)!r} for {ttl:g} s", grant)

    try:
        return with_store(choices, take)
    except LockHeld as error:
        raise held(name, what, error, wait) from error


@lock_command.command("renew", cls=TokenCommand)
@_of_holder
@click.pass_obj
def renew_command(choices: CliOptions, *, name: str, token: str) -> None:
    """Begin the lease of NAME anew. TOKEN may be - for a line of stdin, or stand in KVSTORE_LOCK_TOKEN."""
    _by_token(choices, "renewed", "the lock", name, token)


@elect_command.command("renew", cls=TokenCommand)
@_of_holder
@click.pass_obj
def renew_lead_command(choices: CliOptions, *, name: str, token: str) -> None:
    """Stay the leader of NAME. TOKEN may be - for a line of stdin, or stand in KVSTORE_LOCK_TOKEN."""
    _by_token(choices, "renewed", "the lead of", name, token)


@lock_command.command("release", cls=TokenCommand)
@_of_holder
@click.pass_obj
def release_command(choices: CliOptions, *, name: str, token: str) -> None:
    """Give the lock NAME back. TOKEN may be - for a line of stdin, or stand in KVSTORE_LOCK_TOKEN."""
    _by_token(choices, "released", "the lock", name, token)


@elect_command.command("resign", cls=TokenCommand)
@_of_holder
@click.pass_obj
def resign_command(choices: CliOptions, *, name: str, token: str) -> None:
    """Give the lead of NAME to whoever is next. TOKEN may be - for a line of stdin, or stand in KVSTORE_LOCK_TOKEN."""
    _by_token(choices, "resigned", "the lead of", name, token)


def _by_token(choices: CliOptions, done: str, what: str, name: str, token: str) -> None:
    """done: renewed, released or resigned, as is shown in the end."""
    doing = "renewing" if done == "renewed" else "giving back"
    secret = token_of(token)

    async def work(store: Store) -> None:
        step = store.renew if done == "renewed" else store.release
        await track_change(
            f"{doing} {what} {escape_unprintable(name)!r}", step(name, secret, timeout_s=choices.timeout)
        )

    with_store(choices, work)
    show_fields({"name": name, done: True}, choices.output)


@lock_command.command("show", cls=DashArgumentCommand)
@name_argument
@_on_store
@click.pass_obj
def show_command(choices: CliOptions, *, name: str) -> None:
    """Show who holds the lock NAME, since when by its fence, for how long still, and how many stand in line."""
    show_fields(_fields(_found(choices, "the lock", name)), choices.output)


@elect_command.command("leader", cls=DashArgumentCommand)
@name_argument
@_on_store
@click.pass_obj
def leader_command(choices: CliOptions, *, name: str) -> None:
    """Show who leads NAME, in which term, and how many want to. Exit code 3 when nobody does."""
    info = _found(choices, "the lead of", name)
    fields = {"name": name, "leader": info.holder, "term": info.fence, "lease": _seconds(info.ttl)}
    show_fields({**fields, "expires_in": info.expires_in, "candidates": info.waiters}, choices.output)


def _found(choices: CliOptions, what: str, name: str) -> LockInfo:
    """Raises CommandFailed where nobody holds it."""
    info = with_store(choices, lambda store: store.lock_info(name, timeout_s=choices.timeout), read_only=True)
    if info is None:
        raise CommandFailed(f"nobody holds {what} {escape_unprintable(name)!r}", ExitCode.NOT_FOUND)
    return info


@lock_command.command("list", cls=DashArgumentCommand)
@click.argument("prefix", type=KEY, default="")
@_on_store
@click.pass_obj
def list_command(choices: CliOptions, *, prefix: str) -> None:
    """Show the locks that are held, those whose names start with PREFIX."""
    infos = with_store(choices, lambda store: store.locks(prefix, timeout_s=choices.timeout), read_only=True)
    columns = ("name", "holder", "fence", "lease", "expires_in", "waiters", "permits")
    show_rows("locks", list(map(_fields, infos)), columns, choices.output)


def _fields(info: LockInfo | Holder) -> dict[str, Any]:
    """A lock, or one of its holders, as the HTTP API shows it."""
    fields = {"lease" if name == "ttl" else name: told for name, told in asdict(info).items()}
    left_s = None if info.expires_in is None else round(info.expires_in, 1)
    fields |= {"lease": _seconds(info.ttl), "expires_in": left_s}
    holders = fields.pop("holders", ())
    return fields if len(holders) == 0 or fields["permits"] == 1 else {**fields, "holders": [*map(_fields, holders)]}


def _seconds(seconds: float) -> str:
    """As durations are written: 10s, 1.5s."""
    return f"{seconds:g}s"


@click.command("vote", cls=DashArgumentCommand)
@name_argument
@click.argument("candidate", type=KEY, required=False)
@option("--value", metavar="JSON", help="What CANDIDATE proposes; all are told the winner's. null if not said.")
@timeout_option
@store_options
@click.pass_obj
def vote_command(choices: CliOptions, *, name: str, candidate: str | None, value: str | None) -> None:
    """Propose CANDIDATE in the vote NAME, and show the winner. Without CANDIDATE, only show it.

    The first proposal to reach a majority wins, once and for ever; all others are told who won. That is no error:
    compare `winner`. `is_new` says whether this very proposal decided it. Exit code 3 where nothing is decided yet.
    """
    if candidate is None and value is not None:
        raise click.UsageError("--value is what a candidate proposes; give a CANDIDATE, too")
    proposal = parsed(value)

    async def work(store: Store) -> Decision | None:
        if candidate is None:
            return await store.decision(name, timeout_s=choices.timeout)
        decision = store.propose(name, candidate, proposal, timeout_s=choices.timeout)
        return await track_change(
            f"proposing {escape_unprintable(candidate)!r} in the vote {escape_unprintable(name)!r}", decision
        )

    decision = with_store(choices, work, read_only=candidate is None)
    if decision is None:
        told = f"nothing is decided in the vote {escape_unprintable(name)!r}; who gives a CANDIDATE takes part"
        raise CommandFailed(told, ExitCode.NOT_FOUND)
    fields = asdict(decision)
    if candidate is None:
        del fields["is_new"]
    show_fields(fields, choices.output)


def parsed(value: str | None) -> Any:
    """The value of a proposal. Raises UsageError for what is no JSON."""
    if value is None:
        return None
    try:
        return json.loads(value, parse_constant=_no_number)
    except ValueError as error:
        raise click.UsageError(f"--value is no JSON ({error}); a text needs its quotes: '\"text\"'") from error


def _no_number(text: str) -> Any:
    raise ValueError(f"{text} is no number of JSON")
