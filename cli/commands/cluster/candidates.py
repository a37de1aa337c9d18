"""Waits until new nodes have asked to join the cluster."""

import asyncio
import time
from collections.abc import Collection

from kvstore.cli.commands.cluster.requests import MembershipClient
from kvstore.cli.commands.cluster.wait import POLL_INTERVAL_S
from kvstore.cli.common.errors import CommandFailed, ExitCode


async def wait_for_candidates(client: MembershipClient, names: Collection[str], wait_s: float) -> set[str]:
    """Wait until each named node has asked to join, or one is a member already, and return the members' names.

    Raises CommandFailed if a node is still missing after `wait_s`, and KvstoreError if no node responds.
    """
    deadline_s = time.monotonic() + wait_s
    while True:
        overviews = [overview for overview in await client.fetch_overviews() if overview.is_member]
        if not overviews:
            return set()  # The node's refusal of the first step explains that it is not a member.
        members = {member.name for member in overviews[0].members}
        waiting = {node["name"] for overview in overviews for node in overview.candidates}
        missing = [name for name in names if name not in waiting]
        if not missing or members.intersection(names):
            return members
        if time.monotonic() >= deadline_s:
            others = f" (waiting: {', '.join(sorted(waiting))})" if waiting else ""
            raise CommandFailed(
                f"Node not found: no node called {' or '.join(missing)} is waiting to join{others}. Nothing was "
                f"staged. Start it with `kvstore serve --name {missing[0]} --join HOST:PORT`, or pass a longer --wait. "
                "Its /readyz shows whether it reaches the cluster.",
                ExitCode.CONDITION_FAILED,
            )
        await asyncio.sleep(POLL_INTERVAL_S)
