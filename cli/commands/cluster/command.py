"""The arguments, options and help texts of `kvstore cluster` and its subcommands."""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import click

from kvstore.api.parsers.addresses import parse_address, parse_name, parse_site_counts, parse_zone
from kvstore.cli.common.connect import with_nodes
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import DURATION, DashArgumentCommand, ParsedType, common_options, option

if TYPE_CHECKING:
    from kvstore.cli.commands.cluster.actions import ClusterActions


def _text_type(name: str, parse: Callable[[str], object]) -> ParsedType:
    """Return a click type that validates text with `parse`, whose ValueError must say what valid input is."""

    def convert(text: str) -> str:
        try:
            return str(parse(text))
        except ValueError as expected:
            raise ValueError(f"got {text!r}, but {expected}") from None

    return ParsedType(name, convert)


def _parse_id(text: str) -> str:
    if not (text and text.isascii()):
        raise ValueError("the value must be the id that `kvstore cluster plan` or `kvstore cluster recover` printed")
    return text


NAME = _text_type("name", parse_name)
ADDRESS = _text_type("address", parse_address)
ID = _text_type("id", _parse_id)
ZONE = _text_type("zone", lambda text: text and parse_zone(text))


class _OrderedGroup(click.Group):
    """A command group whose help lists the subcommands in definition order, instead of alphabetically."""

    command_class = DashArgumentCommand

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of the subcommands in definition order."""
        return list(self.commands)


def _run(action: Callable[[ClusterActions], Awaitable[None]]) -> None:
    """Connect to the cluster, and run one action."""
    from kvstore.cli.commands.cluster.actions import ClusterActions  # noqa: PLC0415 - `--help` must not load the client

    options: CliOptions = click.get_current_context().obj
    with_nodes(options, lambda nodes: action(ClusterActions(nodes, options.output)))


def _parse_replica_count(text: str) -> int | dict[str, int]:
    if "=" in text:
        return parse_site_counts(text)
    if text not in map(str, range(1, 10)):
        raise ValueError(f"{text} is not in the range 1<=x<=9")
    return int(text)


REPLICA_COUNT = ParsedType("count", _parse_replica_count)


def _stage(step: str, **fields: object) -> None:
    _run(lambda actions: actions.stage(step, **fields))


@click.group("cluster", cls=_OrderedGroup)
@common_options
def cluster_command() -> None:
    """Add, remove or replace members without downtime.

    First stage one or more steps, then review them with `plan`, and then apply them with `commit`. No data moves before
    the commit. The exit code is 4 if the cluster rejects the request or the change was aborted.

    See docs/guides/change-a-cluster.md for a step-by-step guide.
    """


@cluster_command.command("join")
@click.argument("names", type=NAME, nargs=-1, required=True, metavar="NAME...")
@option(
    "--wait",
    variable_prefix="KVSTORE_JOIN_",
    type=DURATION,
    default="3s",
    help="How long to wait for the nodes to start and contact the cluster.",
)
def join(names: tuple[str, ...], wait: float) -> None:
    """Stage adding the named nodes to the cluster.

    Start each new node with `kvstore serve --join`. If one of them has not contacted the cluster when the wait ends,
    nothing is staged.
    """
    _run(lambda actions: actions.join(names, wait))


@cluster_command.command("leave")
@click.argument("name", type=NAME)
def leave(name: str) -> None:
    """Stage removing the member NAME, whether it is up or down."""
    _stage("leave", name=name)


@cluster_command.command("replace")
@click.argument("old", type=NAME)
@click.argument("new", type=NAME)
def replace(old: str, new: str) -> None:
    """Stage replacing the member OLD with the node NEW.

    NEW takes over all partitions of OLD. Start NEW with `kvstore serve --join` first. OLD may be down. Once it is
    removed, it never counts towards a quorum again, even if it restarts.
    """
    _stage("replace", old=old, new=new)


@cluster_command.command("address")
@click.argument("name", type=NAME)
@click.argument("peer", type=ADDRESS, metavar="HOST:PORT")
def address(name: str, peer: str) -> None:
    """Stage changing the peer address of the member NAME.

    After the commit, the other members connect to NAME at HOST:PORT.
    """
    _stage("address", name=name, address=peer)


@cluster_command.command("zone")
@click.argument("name", type=NAME)
@click.argument("zone_name", type=ZONE, metavar="ZONE")
def zone(name: str, zone_name: str) -> None:
    """Stage assigning the member NAME to ZONE.

    Pass an empty ZONE ('') to remove the member's zone.
    """
    _stage("zone", name=name, zone=zone_name)


@cluster_command.command("replicas")
@click.argument("count", type=REPLICA_COUNT, metavar="N")
def replicas(count: int | dict[str, int]) -> None:
    """Stage changing the number of replicas per key to N.

    A cluster with sites spreads N evenly over them. To choose their numbers, write N as east=3,west=3,north=1.
    """
    _stage("replicas", replicas=count)


@cluster_command.command("balance")
def balance() -> None:
    """Stage spreading the partitions evenly across the members."""
    _stage("balance")


@cluster_command.command("plan")
def plan() -> None:
    """Show what the staged membership change would do.

    The plan lists the data that would move, and says how many nodes can fail during the change. If a membership change
    is in progress, this command shows its progress instead.
    """
    _run(lambda actions: actions.plan())


@cluster_command.command("commit")
@option("--plan", "plan_id", type=ID, help="Commit only if the plan still has this id, as printed by `plan`.")
def commit(plan_id: str | None) -> None:
    """Apply the staged membership change and wait for it to end.

    Ctrl-C stops waiting, but the membership change continues. If a change is already in progress, this command waits
    for that change instead.
    """
    _run(lambda actions: actions.commit(plan_id))


@cluster_command.command("progress")
@option("--no-wait", is_flag=True, help="Print the current progress and exit.")
def progress(*, no_wait: bool) -> None:
    """Follow the running membership change until it ends.

    If no change is in progress, this command shows how the last change ended.
    """
    _run(lambda actions: actions.progress(wait=not no_wait))


@cluster_command.command("abort")
def abort() -> None:
    """Discard a staged membership change, or undo a running one.

    This command waits until the previous membership is restored. A change cannot be aborted after all data has been
    copied and its last step has started.
    """
    _run(lambda actions: actions.abort())


@cluster_command.command("recover")
@click.option(
    "--accept-data-loss", is_flag=True, help="Accept the data loss and recover. This flag has no environment variable."
)
@option("--loss", "loss_id", type=ID, help="Recover only if the loss still has this id, as printed by an earlier run.")
@click.option(
    "--keep-tokens",
    is_flag=True,
    help="Leave the access tokens valid, even if a revocation may be lost. This flag has no environment variable.",
)
def recover(*, accept_data_loss: bool, loss_id: str | None, keep_tokens: bool) -> None:
    """Recover a cluster that has permanently lost its majority.

    Without --accept-data-loss, this command only shows which members and data would be lost, changes nothing, and exits
    with code 2.
    """
    _run(lambda actions: actions.recover(accept_data_loss=accept_data_loss, loss_id=loss_id, keep_tokens=keep_tokens))


for _subcommand in cluster_command.commands.values():
    _subcommand.params += cluster_command.params  # The common options may also follow the subcommand.
