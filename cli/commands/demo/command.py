"""`kvstore demo`: the acts in their order, and how it all ends."""

from __future__ import annotations

import sys

import click

from kvstore.cli.commands.demo.steps import (
    cluster_comes_up,
    convergence,
    fencing,
    heal,
    levels,
    majority_lost,
    node_killed,
    vote,
)
from kvstore.cli.commands.demo.narrator import NotSeen, Stage, Story
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.local_ports import base_port_option
from kvstore.cli.common.options import option, output_option
from kvstore.cli.common.output import note
from kvstore.cli.common.signals import run
from kvstore.errors import KvstoreError
from kvstore.tools.local.cluster import ClusterFailed


@click.command("demo")
@option("--keep", is_flag=True, help="Leave the nodes' folders and logs behind, and say where.")
@base_port_option("Any that are free when absent.")
@output_option("json: the verdict on stdout, as data, and the story on stderr.")
@click.pass_obj
def demo_command(choices: CliOptions, *, keep: bool, base_port: int | None) -> int:
    """Show what this store does, on three real nodes of its own.

    It takes less than a minute.
    The three levels, a vote, a node killed, a majority lost and refused, the heal, the convergence, a paused lock
    holder fenced off. Exit code 0 if every single thing was seen, 9 if not. Nothing is left running, nor on the disk.
    """
    as_data = choices.output == "json"
    story = Story(sys.stderr if as_data else sys.stdout)
    try:
        run(_perform(story, keep, base_port))
    except KeyboardInterrupt:
        note("kvstore demo: ended before its end; nothing is left running")
        raise
    return story.conclude(as_data)


async def _perform(story: Story, keep: bool, base_port: int | None) -> None:
    """The whole story. What goes wrong ends it; the verdict says what was missed. Raises CommandFailed."""
    try:
        async with Stage(keep, base_port) as stage:
            await cluster_comes_up(stage, story)
            await levels(stage, story)
            await vote(stage, story)
            dead = await node_killed(stage, story)
            alone, refused = await majority_lost(stage, story, dead)
            await heal(stage, story, alone, refused)
            await convergence(stage, story)
            await fencing(stage, story)
    except (NotSeen, ClusterFailed, KvstoreError, OSError) as error:
        note(f"\nkvstore demo: the story can't go on: {error}")
