"""The rules that a case must keep. Each function raises Violation if its rule is broken."""

import asyncio
from collections.abc import Iterable

from kvstore.storage.sqlite.data_directory import CORRUPT_MARKER
from tests.disk_faults.damage import spared_data
from tests.disk_faults.disk import Image
from tests.disk_faults.model import KEYS, TAG_BYTES, WrongResult
from tests.disk_faults.nodes import VICTIM, Nodes
from tests.disk_faults.world import Violation, World

HEAL_S = 25.0
"""This covers two passes of the scrub and a recovery."""


def no_wrong_result(results: Iterable[WrongResult]) -> None:
    for wrong in results:
        raise Violation(f"Wrong result: {wrong.description}.")


def fault_is_reported(world: World) -> None:
    if not world.reports:
        raise Violation("Not reported: the fault caused neither an error nor a warning.")


def nothing_is_set_aside(world: World) -> None:
    for disk in world.disks:
        if any(disk.path.glob("*.db.damaged-*")) or (disk.path / CORRUPT_MARKER).exists():
            raise Violation("Condemned: an intact database was treated as corrupt.")


def no_recovery_has_started(nodes: Nodes) -> None:
    if (node := nodes.victim.node) is not None and node._cluster.health.recovering:
        raise Violation("Condemned: a node with intact data takes its state for lost.")


def no_value_is_discarded(world: World, damaged: Image) -> None:
    """Require that each current value that the damage has spared is still in some file."""
    before = spared_data(world.start, damaged)
    after = b"".join(file.content for file in world.disks[0].image().values())
    for key, value in world.model.values.items():
        if value is not None and value in before and value[:TAG_BYTES] not in after:
            raise Violation(f"Discarded: the intact value of {key[:5]} is no longer in any file.")


async def replicas_become_right(nodes: Nodes, *, may_restart: bool) -> None:
    """Start all nodes. Each must then serve and store the current values, if allowed after a restart of the victim."""
    nodes.may_scrub.set()
    await nodes.start(*nodes.all)
    problem = await _wait_until_right(nodes)
    if problem and may_restart:
        await nodes.stop(VICTIM)
        await nodes.start(VICTIM)
        problem = await _wait_until_right(nodes)
    no_wrong_result(nodes.wrong_results)
    if problem:
        raise Violation(f"Not repaired: {problem}.")


async def _wait_until_right(nodes: Nodes) -> str | None:
    waited_s = 0.0
    while (problem := await _problem(nodes)) and waited_s < HEAL_S:
        if not nodes.victim.is_alive or (nodes.victim.disk.path / CORRUPT_MARKER).exists():
            break
        await asyncio.sleep(pause_s := 0.1 + waited_s / 2)
        waited_s += pause_s
    return problem


async def _problem(nodes: Nodes) -> str | None:
    """Look at the replicas before reading from them, because a key must also be repaired if nobody reads it."""
    await nodes.settle_unknown_writes()
    for number in nodes.all:
        if problem := await nodes.replica_problem(number):
            return problem
    if not nodes.victim.scrubs:
        return "the scrub does not finish"
    return None if await nodes.read_all() and await nodes.put(KEYS[:1]) else "strong requests fail"
