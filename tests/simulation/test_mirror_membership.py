"""Counts how often a membership change makes a mirror start a new watch."""

import asyncio
from unittest.mock import patch

from kvstore.cluster.membership.steps import Join, Leave
from tests.simulation.mirror_clients import MirrorClient
from tests.simulation.runner import run_seed
from tests.simulation.scenarios import THREE_NODES, WITHIN_S, _write_all, _write_initial_values
from tests.simulation.world import SimulatedWorld


def test_watch_outlasts_a_join_but_not_a_move_of_data_to_most_members() -> None:
    async def script(world: SimulatedWorld) -> None:
        operator = await _write_initial_values(world)
        mirror = MirrorClient(world, "m0", 0, 0, "k")
        await mirror.require_current(WITHIN_S)
        for step, new_watches in ((Join("n3"), 0), (Leave("n3"), 1)):
            with patch.object(mirror._store, "changes", wraps=mirror._store.changes) as changes:
                assert await operator.commit(0, [step])
                await _write_all(operator, 0, str(step))
                while world.member_activity() or world.topology.change is not None:
                    await mirror.require_current(WITHIN_S)
                    await asyncio.sleep(0.05)
                await mirror.require_current(WITHIN_S)
            assert changes.call_count == new_watches

    run_seed(0, THREE_NODES, script=script)
