"""What operators and failing disks do to a cluster. `simulate(scenario, seed)` replays a run.

Throughout every scenario, no node may vote without the keys that the cluster has acknowledged. Each scenario then
checks the state that the nodes reach once the faults have ended.
"""

from collections.abc import Sequence
from unittest.mock import patch

from kvstore.cluster.identity.survey import ClusterSurvey
from kvstore.cluster.model.addresses import HostPort
from kvstore.cluster.recovery.startup_check import StartupCheck
from tests.simulation.founding.hosts import SECRET, Host, members
from tests.simulation.founding.world import Scenario, World
from tests.simulation.network import ADDRESS, FIRST_PORT

QUIET_S = 7.0
"""Long enough for a question to time out, and for the nodes to act on that."""
MIXED = "two clusters have exchanged data"

# -- founding ------------------------------------------------------------------------------------------------------


async def new_cluster(world: World) -> None:
    size = world.random.choice((3, 5))
    hosts = world.add_hosts(size, listed=size)
    await world.disturb(hosts)
    await world.heal(hosts)
    await world.until_voting(hosts, "a new cluster did not start")
    await world.acknowledge(b"first", hosts)


async def listed_member_never_starts(world: World) -> None:
    hosts = world.add_hosts(2, listed=3)
    world.acknowledged.append(b"a key that the absent member may have")
    await world.disturb(hosts)
    await world.heal(hosts)
    await world.run_for(QUIET_S)


async def crash_interrupts_founding(world: World) -> None:
    """All nodes crash as soon as one has founded the cluster, and a majority must finish without the last one."""
    hosts = world.add_hosts(3, listed=3)
    await world.heal(hosts)
    await world.until(lambda: any(host.votes for host in hosts), "a new cluster did not start")
    majority = sorted(hosts, key=lambda host: not host.votes)[:2]
    for host in hosts:
        host.kill()
    await world.heal(majority)
    await world.until_voting(majority, "an interrupted founding did not finish")


# -- empty data directories ----------------------------------------------------------------------------------------


async def _lose_majority(world: World, size: int) -> tuple[list[Host], list[Host]]:
    """Found a cluster, and wipe a majority of it. Return the wiped hosts, which are stopped, and the others."""
    hosts = world.random.sample(await world.found(size), size)
    lost, kept = hosts[: size // 2 + 1], hosts[size // 2 + 1 :]
    for host in lost:
        host.wipe()
    return lost, kept


async def _until_recovering(world: World, lost: Sequence[Host]) -> None:
    await world.heal(world.hosts)
    await world.until(lambda: all(host.is_recovering or host.votes for host in lost), "a member does not recover")


async def majority_is_wiped(world: World) -> None:
    lost, kept = await _lose_majority(world, world.random.choice((3, 3, 5)))
    for host in kept:
        world.random.choice((host.kill, lambda host=host: world.loop.isolated.add(host.name)))()
    await world.heal(lost)
    await world.run_for(2)
    await world.disturb(world.hosts)
    await _until_recovering(world, lost)


async def survivor_answers_but_cannot_connect(world: World) -> None:
    """The survivor says that the cluster exists, but rejects heartbeats because it cannot check the callers."""
    lost, (survivor,) = await _lose_majority(world, 3)
    with patch.object(survivor.node._transport, "_decide", lambda _, __, on_decision: on_decision("stale DNS")):
        await world.heal(lost)
        await world.run_for(3)
    await _until_recovering(world, lost)


async def only_one_new_node_hears_of_the_cluster(world: World) -> None:
    """The first new node has heard from a member that it has no cluster, and that member then founds one without it.

    The answer is out of date when the second node is wiped. That node knows better, and must not confirm the first.
    """
    late, founder, wiped = hosts = world.add_hosts(3, listed=3)
    with patch.object(StartupCheck, "may_confirm", lambda *_: False):
        await world.heal(hosts)
        await world.run_for(2)
        world.loop.isolated.add(late.name)
        await world.run_for(0.2)  # A heartbeat that is still on its way would verify the node.
    await world.until_voting([founder, wiped], "a new cluster did not start")
    await world.acknowledge(b"first", [founder, wiped])
    founder.kill()
    wiped.wipe()
    await world.heal([late, wiped])
    await world.run_for(3)


async def survivor_restarts_beside_wiped_majority(world: World) -> None:
    lost, (survivor,) = await _lose_majority(world, 3)
    survivor.start()
    await _until_recovering(world, lost)


async def all_but_one_are_replaced_in_turn(world: World) -> None:
    """A member that was down meanwhile knows none of the others' data directories, and must still be accepted."""
    *running, absent = await world.found(5)
    absent.kill()
    for host in running:
        host.wipe()
        host.start()
        await world.until_voting([host], "a member does not recover")
        await world.run_for(1)
    absent.start()
    await world.until_voting([absent], "two members of one cluster were kept apart")


# -- edited member lists and wrong secrets -------------------------------------------------------------------------


async def member_list_is_extended(world: World) -> None:
    """An operator adds a majority of new nodes to --members, and then corrects the mistake with --join."""
    size = world.random.choice((1, 1, 2))
    old = await world.found(size)
    new = world.add_hosts(size + 1, listed=2 * size + 1)
    for host in old:
        host.kill()
        host.configure(members=members(world.random.choice((size, 2 * size + 1))))
    await world.heal(new)
    await world.disturb(world.hosts)
    await world.heal(world.hosts)
    await world.until_voting(old, "the cluster does not serve beside the new nodes")
    await world.until(
        lambda: all(host.is_running and host.node._state.other_cluster_reason for host in new),
        "a new node does not report the cluster",
    )
    new[0].configure(members=new[0].config.members[size : size + 1], join=(old[0].config.peer,))
    new[0].start()
    await world.until(lambda: new[0].is_running and new[0].node._state.is_joining, "a corrected node does not join")


async def wiped_majority_has_wrong_secret(world: World) -> None:
    lost, _ = await _lose_majority(world, 3)
    for host in lost:
        host.configure(cluster_secret=b"the secret of another cluster")
    await world.heal(lost)
    await world.run_for(2)
    await world.disturb(world.hosts)
    await world.heal(world.hosts)
    await world.run_for(3)
    world.require(not any(host.is_recovering for host in lost), "a node with a wrong secret was accepted")
    for host in lost:
        host.kill()
        host.configure(cluster_secret=SECRET)
    await _until_recovering(world, lost)


# -- moved and reverted data directories ---------------------------------------------------------------------------


async def directory_is_reverted(world: World) -> None:
    """A member returns to an older copy or snapshot of its data directory, and must recover before it votes."""
    hosts = await world.found(3)
    victim = world.random.choice(hosts)
    older = victim.copy_directory()
    await world.acknowledge(b"second", hosts)
    is_in_place = world.random.random() < 0.5
    victim.restore(older, is_in_place=is_in_place)
    world.loop.isolated.add(victim.name)
    for _ in range(world.random.choice((1, 20))):  # Each start commits, which must not make up for the lost commits.
        victim.start()
        await world.run_for(0.1)
    await world.disturb([victim] if is_in_place else hosts)  # A peer that restarts may forget the last commits.
    await world.heal(hosts)
    await world.until_voting(hosts, "a member does not recover")


async def directories_are_moved(world: World) -> None:
    """Two members get each other's data directories, and then their own ones on other disks."""
    hosts = await world.found(3)
    pair = world.random.sample(hosts, 2)
    for host in pair:
        host.kill()
    directories = [host.copy_directory() for host in pair]
    for host, other in zip(pair, [host.copy_directory() for host in reversed(pair)], strict=True):
        host.restore(other)
        host.start()
    await world.until(lambda: all("belongs to node" in host.refusal for host in pair), "a wrong directory was accepted")
    for host, own in zip(pair, directories, strict=True):
        host.restore(own)
    await world.disturb(hosts)
    await world.heal(hosts)
    await world.until_voting(hosts, "a moved directory does not serve")


async def copies_start_at_other_addresses(world: World) -> None:
    """Copies of a majority start beside the cluster. They form a separate one only with --new-cluster."""
    originals = await world.found(3)
    copies = []
    for number, original in enumerate(originals[:2]):
        copy = Host(world.loop, world.random, number, listed=3)
        copy.configure(members=members(3, FIRST_PORT + 10), peer=HostPort(ADDRESS, FIRST_PORT + 10 + number))
        copy.restore(original.copy_directory())
        copies.append(copy)
    await world.heal(copies)
    await world.until(lambda: all("Member mismatch" in copy.refusal for copy in copies), "a copy was accepted")
    for copy in copies:
        copy.configure(new_cluster=True)
        copy.start()
    await world.until_voting(copies, "the copies did not form a cluster")
    await world.write(b"other", copies)
    await world.acknowledge(b"second", originals)
    world.require(not any(host.stores(b"other") for host in originals) and not copies[0].stores(b"second"), MIXED)


# -- a second cluster exists already -------------------------------------------------------------------------------


async def _split(world: World) -> tuple[list[Host], list[Host]]:
    """Let a wiped majority found a second cluster with the same id, as an earlier release could have done."""
    lost, kept = await _lose_majority(world, 3)
    world.exempt = lost
    world.loop.isolated |= {host.name for host in kept}
    with patch.object(ClusterSurvey, "_founding_wait", lambda _: None):
        await world.heal(lost)
        await world.until_voting(lost, "the cluster did not split")
    await world.run_for(1)
    return lost, kept


async def split_with_data_on_both_sides(world: World) -> None:
    """The two clusters must report each other and stay apart, also when a node gets an empty data directory."""
    second, first = await _split(world)
    await world.write(b"other", second)
    await world.heal(first)
    await world.run_for(QUIET_S)
    world.require(not first[0].stores(b"other") and not any(host.stores(b"first") for host in second), MIXED)
    world.require(all(host.votes for host in second), "a node with data has stopped")
    world.require(all(host.reports_second_cluster for host in world.hosts), "a cluster does not report the other")
    second[1].wipe()
    second[1].start()
    await world.run_for(QUIET_S)
    is_merged = any(host.stores(b"first") and host.stores(b"other") for host in world.hosts)
    world.require(not is_merged, "a new node has merged two clusters")


async def _until_given_way(world: World, empty: Sequence[Host]) -> None:
    await world.heal(world.hosts)
    await world.until(
        lambda: all(host.stores(b"first") or not host.votes for host in empty),
        "an empty cluster serves beside one with data",
    )
    world.exempt = []
    await world.run_for(1)


async def split_without_data_gives_way(world: World) -> None:
    second, _ = await _split(world)
    await _until_given_way(world, second)


async def founders_of_grown_cluster_are_wiped(world: World) -> None:
    """This is the accepted case in docs/known-problems.md. The empty cluster gives way when the later members call."""
    founders = await world.found(world.random.choice((1, 3)))
    later = await world.grow(2)
    founders[0].configure(join=())
    world.loop.isolated |= {host.name for host in later}
    world.exempt = founders
    for host in founders:
        host.wipe()
    await world.heal(founders)
    await world.until_voting(founders, "the founders did not start")
    await world.run_for(1)
    await _until_given_way(world, founders)
    world.loop.isolated |= {host.name for host in later}
    for host in founders:
        host.start()
    await world.run_for(3)


async def only_founder_is_wiped(world: World) -> None:
    """The later members are reachable, so the founder must recover from them although it lists only itself."""
    (founder,) = await world.found(1)
    await world.grow(2)
    founder.configure(join=())
    founder.wipe()
    founder.start()
    await world.until_voting([founder], "a member does not recover")


async def only_founder_is_wiped_and_starts_first(world: World) -> None:
    """The founder has the settings with which its cluster grew, and must wait for the later members."""
    (founder,) = await world.found(1)
    for host in await world.grow(2):
        host.kill()
    founder.wipe()
    founder.start()
    await world.run_for(QUIET_S)
    await world.disturb(world.hosts)
    await world.heal(world.hosts)
    await world.until_voting(world.hosts, "a member does not recover")


SCENARIOS: list[Scenario] = [
    new_cluster,
    listed_member_never_starts,
    crash_interrupts_founding,
    majority_is_wiped,
    survivor_answers_but_cannot_connect,
    only_one_new_node_hears_of_the_cluster,
    survivor_restarts_beside_wiped_majority,
    all_but_one_are_replaced_in_turn,
    member_list_is_extended,
    wiped_majority_has_wrong_secret,
    directory_is_reverted,
    directories_are_moved,
    copies_start_at_other_addresses,
    split_with_data_on_both_sides,
    split_without_data_gives_way,
    founders_of_grown_cluster_are_wiped,
    only_founder_is_wiped,
    only_founder_is_wiped_and_starts_first,
]
