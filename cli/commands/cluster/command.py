"""`kvstore cluster` and its commands, as they are typed."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import click

from kvstore.api.addresses import parse_address, parse_name
from kvstore.cli.common.connect import with_nodes
from kvstore.cli.common.errors import ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import DashArgumentCommand, ParsedType, common_options, option

if TYPE_CHECKING:
    from kvstore.cli.commands.cluster.actions import Operator


def _kind(name: str, parse: Callable[[str], object]) -> ParsedType:
    def read(text: str) -> str:
        try:
            return str(parse(text))
        except ValueError as wrong:
            raise ValueError(f"{text!r} can't be used: it must be {wrong}") from None

    return ParsedType(name, read)


def _id(text: str) -> str:
    if not (text and text.isascii()):
        raise ValueError("the id that was shown")
    return text


NAME = _kind("name", parse_name)
ADDRESS = _kind("address", parse_address)
ID = _kind("id", _id)
ZONE = _kind("zone", lambda text: text and parse_name(text))


class _InOrder(click.Group):
    command_class = DashArgumentCommand

    def list_commands(self, ctx: click.Context) -> list[str]:
        """As they follow one another."""
        return list(self.commands)


def _do(work: Callable[[Operator], Awaitable[ExitCode]]) -> ExitCode:
    from kvstore.cli.commands.cluster.actions import Operator  # noqa: PLC0415 - see cli/opening.py

    choices: CliOptions = click.get_current_context().obj
    return with_nodes(choices, lambda nodes: work(Operator(nodes, choices.output)))


def _stage(step: str, **fields: object) -> ExitCode:
    return _do(lambda operator: operator.stage(step, **fields))


@click.group("cluster", cls=_InOrder)
@common_options
def cluster_command() -> None:
    """Change the members while the cluster serves.

    Stage one step or several, look at the `plan`, then `commit`: nothing moves before that. Exit code 4 when the
    cluster refuses, or the change was aborted. See docs/change-a-cluster.md.
    """


@cluster_command.command("join")
@click.argument("name", type=NAME)
@common_options
def join(name: str) -> ExitCode:
    """Stage: admit NAME, which was started with `serve --join`."""
    return _stage("join", name=name)


@cluster_command.command("leave")
@click.argument("name", type=NAME)
@common_options
def leave(name: str) -> ExitCode:
    """Stage: remove the member NAME, alive or dead."""
    return _stage("leave", name=name)


@cluster_command.command("replace")
@click.argument("old", type=NAME)
@click.argument("new", type=NAME)
@common_options
def replace(old: str, new: str) -> ExitCode:
    """Stage: give all that OLD holds to NEW, and remove OLD.

    NEW was started with `serve --join`. OLD may be dead; its votes never count again, also when it wakes up.
    """
    return _stage("replace", old=old, new=new)


@cluster_command.command("address")
@click.argument("name", type=NAME)
@click.argument("peer", type=ADDRESS, metavar="HOST:PORT")
@common_options
def address(name: str, peer: str) -> ExitCode:
    """Stage: the other members reach NAME at HOST:PORT."""
    return _stage("address", name=name, address=peer)


@cluster_command.command("zone")
@click.argument("name", type=NAME)
@click.argument("where", type=ZONE, metavar="ZONE")
@common_options
def zone(name: str, where: str) -> ExitCode:
    """Stage: NAME stands in ZONE; '' is none."""
    return _stage("zone", name=name, zone=where)


@cluster_command.command("replicas")
@click.argument("count", type=click.IntRange(1, 9), metavar="N")
@common_options
def replicas(count: int) -> ExitCode:
    """Stage: N nodes hold each key."""
    return _stage("replicas", replicas=count)


@cluster_command.command("balance")
@common_options
def balance() -> ExitCode:
    """Stage: move partitions from full members to emptier ones."""
    return _stage("balance")


@cluster_command.command("plan")
@common_options
def plan() -> ExitCode:
    """Show what would move where, and what may fail meanwhile.

    While a change is under way, it shows that instead.
    """
    return _do(lambda operator: operator.plan())


@cluster_command.command("commit")
@option("--plan", "plan_id", type=ID, help="Begin no other plan than the one of this id, as `plan` showed it.")
@common_options
def commit(plan_id: str | None) -> ExitCode:
    """Carry out what is staged, and wait until all is moved.

    Ctrl-C leaves the change running. Where one is under way already, it waits for that one.
    """
    return _do(lambda operator: operator.commit(plan_id))


@cluster_command.command("progress")
@option("--no-wait", is_flag=True, help="Show how far it is now, and end.")
@common_options
def progress(*, no_wait: bool) -> ExitCode:
    """Follow the change that is under way to its end.

    Where none is, it shows how the last one ended.
    """
    return _do(lambda operator: operator.progress(waits=not no_wait))


@cluster_command.command("abort")
@common_options
def abort() -> ExitCode:
    """Drop what is staged, or turn the change back.

    It waits until the members are as they were. Once all is copied and the last step is taken, it is refused.
    """
    return _do(lambda operator: operator.abort())


@cluster_command.command("recover")
@click.option("--accept-data-loss", is_flag=True, help="Forget it. No variable stands for this flag.")
@option("--loss", "loss_id", type=ID, help="Accept no other loss than the one of this id, as it was shown.")
@common_options
def recover(*, accept_data_loss: bool, loss_id: str | None) -> ExitCode:
    """Go on without a majority that is lost for good.

    Without --accept-data-loss it says what would be forgotten, changes nothing, and ends with exit code 2.
    """
    return _do(lambda operator: operator.recover(accepts=accept_data_loss, loss_id=loss_id))
