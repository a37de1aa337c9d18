"""The command line of `kvstore demo`, and the order of the demo's steps."""

import sys

import click

from kvstore.cli.commands.demo.narrator import DemoAborted, Narrator
from kvstore.cli.common.admin.local_ports import base_port_option
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import option, output_option
from kvstore.cli.common.signals import run
from kvstore.cli.common.terminal.output import note
from kvstore.errors import KvstoreError
from kvstore.tools.local.cluster import ClusterFailed


@click.command("demo")
@option("--keep", is_flag=True, help="Keep the nodes' data directories and logs, and print their location.")
@base_port_option("[default: any free ports]")
@output_option("Output format. With json, the results go to stdout as JSON and the explanations go to stderr.")
@click.pass_obj
def demo_command(options: CliOptions, *, keep: bool, base_port: int | None) -> int:
    """Demonstrate kvstore on a temporary three-node cluster.

    In less than a minute, the demo shows the three consistency levels, a vote, a node crash, the loss of a majority,
    recovery, replica convergence, fencing of a paused lock holder, and a site that is cut off and reconnects. It checks
    every claim that it makes, and exits with code 0 if all are confirmed and code 9 otherwise. Afterwards it stops the
    nodes and deletes their data.
    """
    as_json = options.output == "json"
    narrator = Narrator(sys.stderr if as_json else sys.stdout)
    try:
        run(_run_steps(narrator, keep, base_port))
    except KeyboardInterrupt:
        note("kvstore demo: interrupted; all demo processes have been stopped")
        raise
    return narrator.print_summary(as_json)


async def _run_steps(narrator: Narrator, keep: bool, base_port: int | None) -> None:
    """Run the demo's steps in order, and stop at the first error. The summary then lists the unchecked claims.

    Raises CommandFailed if the requested ports are in use.
    """
    from kvstore.cli.commands.demo import fencing, partition, steps  # noqa: PLC0415 - `--help` must not load the client
    from kvstore.cli.commands.demo.cluster import DemoCluster  # noqa: PLC0415

    try:
        async with DemoCluster(keep, base_port) as cluster:
            await steps.start_cluster(cluster, narrator)
            await steps.show_consistency_levels(cluster, narrator)
            await steps.hold_vote(cluster, narrator)
            killed_node = await steps.kill_primary(cluster, narrator)
            survivor, rejected_value = await steps.lose_majority(cluster, narrator, killed_node)
            await steps.restart_nodes(cluster, narrator, survivor, rejected_value)
            await steps.wait_for_convergence(cluster, narrator)
            await fencing.fence_paused_holder(cluster, narrator)
            await partition.cut_off_site(cluster, narrator)
            await partition.reconnect_site(cluster, narrator)
    except (DemoAborted, ClusterFailed, KvstoreError, OSError) as error:
        note(f"\nkvstore demo: cannot continue: {error}")
