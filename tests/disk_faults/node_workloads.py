"""What nodes do before a case, and while a fault may strike. `lags` says whether the laggard misses the writes."""

import asyncio

from kvstore.storage.sqlite.data_directory import DATABASE_NAME
from tests.disk_faults import rules
from tests.disk_faults.disk import Call
from tests.disk_faults.faults import SWAPS, Injector
from tests.disk_faults.model import KEYS
from tests.disk_faults.nodes import LAGGARD, SURVIVOR, VICTIM, Nodes
from tests.disk_faults.world import Snapshot, World, until

NOTICE_S = 3.0
"""How long a node may take to notice that one of its files was removed or replaced."""


def all_but(nodes: Nodes, absent: int, lags: bool) -> list[int]:
    return [number for number in nodes.all if not (lags and number == absent)]


async def found_cluster(world: World) -> Snapshot:
    nodes = Nodes(world)
    await nodes.start(*nodes.all, timeout_s=30)
    await until(lambda: not nodes.victim.node._view.not_ready_reasons(), 30)
    assert await nodes.put(KEYS[:-2])
    await rules.replicas_become_right(nodes, may_restart=False)
    await asyncio.sleep(2)  # The nodes store what they know about each other.
    await nodes.stop(*nodes.all)
    return world.snapshot()


async def write_latest(world: World, ending: str, lags: bool) -> Snapshot:
    """Update, create and delete keys. The victim is then "stopped", "crashed", or crashed when just "checkpointed".

    With "updated", it stops after updates alone. They change no index, so only the hash trees reveal a stale page.
    """
    if ending == "checkpointed":
        world.checkpoint_often()
    nodes = Nodes(world)
    await nodes.start(*all_but(nodes, LAGGARD, lags))
    if ending == "updated":
        assert await nodes.put(KEYS[2:-2])
    else:
        assert await nodes.put(KEYS[1:])
        assert await nodes.write(KEYS[0], None)
    if ending == "checkpointed":
        syncs = len(versions := world.disks[VICTIM].versions[DATABASE_NAME])
        assert await nodes.read_all()
        while len(versions) == syncs:
            assert await nodes.put(KEYS[2:3])
    assert await nodes.put(KEYS[3:4])
    await (nodes.stop if ending in ("stopped", "updated") else nodes.kill)(VICTIM)
    await nodes.stop(*nodes.running)
    return world.snapshot()


async def restart(nodes: Nodes, injector: Injector, lags: bool) -> None:
    """Start after a crash, which replays and checkpoints the log, then vote in reads, and scrub."""
    nodes.may_scrub.clear()
    with injector:
        await nodes.start(*all_but(nodes, SURVIVOR, lags))
        has_served = await nodes.read_all()
        await nodes.scrub()
    assert injector.has_struck or (has_served and nodes.victim.scrubs), "Two intact nodes must serve."


async def write(nodes: Nodes, injector: Injector, lags: bool) -> None:
    """Start after a clean stop, write until after a checkpoint, and stop."""
    nodes.world.checkpoint_often()
    nodes.may_scrub.clear()
    with injector:
        await nodes.start(*all_but(nodes, LAGGARD, lags))
        syncs = injector.calls[checkpoint := Call("sync", DATABASE_NAME)]
        await nodes.put([KEYS[1], KEYS[4], KEYS[-1]])
        await nodes.write(KEYS[0], None)
        await nodes.read_all()  # The listing moves the writes from the state journal to the table.
        while injector.calls[checkpoint] == syncs and not injector.has_struck:
            assert await nodes.put(KEYS[2:3]) or injector.has_struck
        await nodes.put(KEYS[8:9])
        if injector.fault.kind in SWAPS:
            await until(lambda: not nodes.victim.is_alive, NOTICE_S)
            await nodes.kill(VICTIM)
        await nodes.stop(VICTIM)


async def recover(nodes: Nodes, injector: Injector, lags: bool) -> None:
    """Set a corrupt database aside, create a new one, and fill it from both peers."""
    with (nodes.world.disks[VICTIM].path / DATABASE_NAME).open("r+b") as database:
        database.write(bytes(100))
    nodes.world.disks[VICTIM].restore(nodes.world.disks[VICTIM].image(), is_synced=True)
    nodes.may_scrub.clear()
    with injector:
        await nodes.start(*nodes.all, timeout_s=2)
    assert injector.has_struck or nodes.victim.is_ready, "The recovery must finish."
    if lags:
        await nodes.kill(LAGGARD)
        await nodes.put(KEYS[4:6])
