"""Injects network, node, clock and disk faults while the load runs, each kind at its own rate.

Only faults that the store guarantees to survive are injected. At most one node has lost state at a time, and a data
directory is rolled back only if peers are known to remember a newer state (docs/design/protocol.md).
"""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random
from typing import TYPE_CHECKING

from kvstore.cluster.membership.directory_state import PEERS
from kvstore.cluster.membership.remembered_peers import RememberedPeers
from kvstore.cluster.model.consistency import Level, majority
from kvstore.cluster.protocol.versions import LATEST_PROTOCOL, PREVIOUS_PROTOCOL
from kvstore.storage.log_finding import LOG_IN_DOUBT_METADATA
from tests.simulation.machine import PLENTY_BYTES, RESERVE_BYTES, Machine, NodeProcess
from tests.support import commands
from tests.support.memory_engine import MemoryDirectory
from tests.support.write_requests import WriteRequest

if TYPE_CHECKING:
    from tests.simulation.world import SimulatedWorld

COPY_EVERY_S = 2.0
"""How often a data directory is copied for a later rollback."""


class FaultInjector:
    """Injects all random faults of a run, and counts them."""

    def __init__(self, world: SimulatedWorld, seed: int) -> None:
        self._world = world
        self._random = Random(seed)
        self._loop = world.loop
        self._options = world.options
        self._copies: dict[int, MemoryDirectory] = {}
        self.event_counts: dict[str, int] = {}

    def fault_loops(self) -> list[Awaitable[None]]:
        """Return one coroutine for each kind of fault that the options turn on."""
        options = self._options
        kinds: list[tuple[float, Callable[[Random], Awaitable[None]]]] = [
            (options.network_splits_rate, self._split_network),
            (options.slow_links_rate, self._slow_link),
            (options.kills_rate, self._kill),
            (options.pauses_rate, self._pause),
            (options.jumps_rate, self._clock_jump),
            (options.slow_disks_rate, self._slow_disk),
            (options.full_disks_rate, self._full_disk),
            (options.failing_disks_rate, self._failing_disk),
            (1 / COPY_EVERY_S if options.rollbacks else 0.0, self._save_copy),
            (options.kills_rate if options.corruption else 0.0, self._corrupt_record),
            (options.hidden_rollbacks_rate, self._hidden_rollback),
            (options.clones_rate, self._run_clones),
            (options.restarts_rate, self._restart),
            (options.release_changes_rate, self._change_release),
        ]
        return [self._repeat(rate, inject, Random(self._random.getrandbits(64))) for rate, inject in kinds if rate]

    async def _repeat(self, rate: float, inject: Callable[[Random], Awaitable[None]], random: Random) -> None:
        while True:
            await self._sleep(random.expovariate(rate))
            if self._loop.time() >= self._world.faults_end_s:
                return
            await inject(random)

    async def _sleep(self, duration_s: float) -> None:
        """Sleep for `duration_s`, or until the fault phase ends if that is sooner."""
        await asyncio.sleep(max(0.0, min(duration_s, self._world.faults_end_s - self._loop.time())))

    def _record(self, description: str, kind: str) -> None:
        self.event_counts[kind] = self.event_counts.get(kind, 0) + 1
        self._world.trace.note(self._loop.time(), f"-- {description}")

    def _random_machine(self, random: Random) -> Machine:
        return random.choice(self._world.machines)

    # -- the network -------------------------------------------------------------------------------------------

    async def _split_network(self, random: Random) -> None:
        count = self._options.hosts
        network = self._world.network
        hosts = random.sample(range(count), count)
        shape = random.choice(("one node", "one node", "halves", "bridge", "one-way", "inbound"))
        if shape == "one node":
            pairs = [pair for other in hosts[1:] for pair in ((hosts[0], other), (other, hosts[0]))]
        elif shape == "halves":
            half = count // 2
            pairs = [pair for left in hosts[:half] for right in hosts[half:] for pair in ((left, right), (right, left))]
        elif shape == "bridge":  # Both sides reach one node, and that node reaches both sides.
            half = (count - 1) // 2
            pairs = [
                pair
                for left in hosts[1 : 1 + half]
                for right in hosts[1 + half :]
                for pair in ((left, right), (right, left))
            ]
        elif shape == "one-way":
            pairs = [(hosts[0], hosts[1])]
        else:
            pairs = [(other, hosts[0]) for other in hosts[1:]]
        self._record(f"network partition, {shape}: {pairs}", f"network partition, {shape}")
        for pair in pairs:
            network.cut(*pair)
        await self._sleep(random.expovariate(1 / self._options.network_fault_s))
        self._world.trace.note(self._loop.time(), f"-- healed: {pairs}")
        for pair in pairs:
            network.heal(*pair)

    async def _slow_link(self, random: Random) -> None:
        pair = random.choice(list(self._world.network.links))
        link = self._world.network.links[pair]
        slow_s = random.choice((0.05, 0.3, 1.5))
        self._record(f"the link {pair} is slower by {slow_s} s", "slow link")
        link.slow_s = slow_s
        await self._sleep(random.expovariate(1 / self._options.network_fault_s))
        link.slow_s = 0.0

    # -- the nodes ---------------------------------------------------------------------------------------------

    async def _kill(self, random: Random) -> None:
        options = self._options
        world = self._world
        if random.random() < options.kill_all and not world.recovering_members():
            self._record("all nodes are killed", "all nodes killed")
            for machine in world.machines:
                machine.kill("all nodes at once", notifies_peers=random.random() < 0.5)
            await self._sleep(random.expovariate(1 / options.down_s))
            for machine in world.machines:
                await self._sleep(random.choice((0.0, random.random() * options.down_s)))
                self._start(machine)
            return
        machine = self._random_machine(random)
        if machine.process is None:
            return
        loses = random.choices(("nothing", "all", "some"), (1.0, options.wipes, options.rollbacks))[0]
        directory = self._replacement_directory(machine, loses)
        if directory is None and world.is_rolled_back:
            return  # Peers that remember the rolled-back node's newer state must stay up until it has recovered.
        self._record(
            f"{machine.name} is killed, and loses {loses if directory is not None else 'nothing'}",
            f"killed, loses {loses}",
        )
        machine.kill("kill -9", notifies_peers=random.random() < 0.6)
        if directory is not None:
            world.note_state_loss(machine, directory, loses == "some")
        await self._sleep(0.05 if loses == "some" else random.expovariate(1 / options.down_s))
        self._start(machine)

    async def crash_coordinator(self, machine: Machine, random: Random) -> None:
        """Kill or pause a node at a random step of the transactions that it has just received."""
        options = self._options
        await self._sleep(random.random() * 5 * (2 * options.delay_s + options.commit_s))
        process = machine.process
        if process is None or process.lifetime.is_paused or self._loop.time() >= self._world.faults_end_s:
            return
        if self._world.is_rolled_back:  # See _kill().
            return
        is_killed = random.random() < 0.6
        self._record(f"the coordinator {machine.name} is {'killed' if is_killed else 'paused'}", "coordinator crash")
        if is_killed:
            machine.kill("kill -9", notifies_peers=random.random() < 0.6)
        else:
            process.lifetime.pause()
        await self._sleep(random.expovariate(1 / options.down_s))
        if process.lifetime.is_alive and process.lifetime.is_paused:
            process.lifetime.resume()
        self._start(machine)

    def _replacement_directory(self, machine: Machine, loses: str) -> MemoryDirectory | None:
        """Return the data directory that replaces the machine's own, or None if the machine must keep its state."""
        world = self._world
        if loses == "nothing" or not world.may_lose_state():
            return None
        if loses == "all":
            return machine.new_directory()
        copy = self._copies.get(machine.host)
        process = machine.process
        if copy is None or machine not in world.members or copy.incarnation != machine.directory.incarnation:
            return None
        for peer in world.members:
            if peer is machine:
                continue
            assert peer.process is not None
            remembered = peer.process.node.state_loss.peers
            if commits_heard(remembered, process.node_id) <= copy.commit_sequence:
                return None
        if process.node.state_loss.startup_check.integrity.name != "INTACT":
            return None
        del self._copies[machine.host]
        return copy

    def _start(self, machine: Machine) -> None:
        if machine.process is None:
            self._world.trace.note(self._loop.time(), f"-- {machine.name} starts")
            machine.start()

    async def _save_copy(self, random: Random) -> None:
        machine = self._random_machine(random)
        if not self._world.recovering_members():
            self._copies[machine.host] = machine.copy_directory()

    async def _hidden_rollback(self, random: Random) -> None:
        """Roll a node back while the only peer that knows its newer state is down, and the third node knows nothing."""
        options = self._options
        world = self._world
        if len(world.members) != 3 or not world.may_lose_state():
            return
        victim, informed, absent = random.sample(world.members, 3)
        topology = world.topology
        copy = victim.copy_directory()
        began_s = self._loop.time()
        self._record(f"{absent.name} is killed, and {victim.name} is copied", "killed before a hidden rollback")
        absent.kill("kill -9")
        await self._sleep(random.expovariate(1 / options.down_s))
        known = commits_heard(
            RememberedPeers(informed.directory.metadata.get(PEERS)), topology.by_name[victim.name].node_id
        )
        has_lost_state = any(when_s >= began_s for when_s, _, _ in world.state_losses)
        is_unchanged = not has_lost_state and world.topology is topology
        if known > copy.commit_sequence and is_unchanged and victim.process and informed.process:
            self._record(f"{victim.name} is rolled back while {informed.name} is down", "hidden rollback")
            informed.kill("kill -9")
            victim.kill("kill -9")
            generation = victim.directory_generation
            world.note_state_loss(victim, copy, is_rolled_back=True)
            if options.loses_logs:
                victim.directory_generation = generation
                copy.metadata[LOG_IN_DOUBT_METADATA] = b"the write-ahead log is missing"
            self._start(victim)
            self._start(absent)
            await self._sleep(random.expovariate(1 / options.down_s))
            self._start(informed)
        self._start(absent)

    async def _run_clones(self, random: Random) -> None:
        world = self._world
        machines = random.sample(world.machines, random.choice((1, len(world.machines))))
        self._record(f"clones of {', '.join(machine.name for machine in machines)} start", "clones started")
        clones = [machine.start_clone() for machine in machines]
        ends_s = self._loop.time() + random.expovariate(1 / self._options.down_s)
        while self._loop.time() < min(ends_s, world.faults_end_s):
            await self._sleep(0.2)
            self._write_to_clone(random.choice(clones), random)
        for clone in clones:
            clone.lifetime.kill()

    def _write_to_clone(self, clone: NodeProcess, random: Random) -> None:
        """Write to a clone, as someone who tests a copy would. No client of the cluster may ever see the value."""
        if clone.is_serving and not clone.rejects_clients:
            key = f"k{random.randrange(self._options.keys)}".encode()
            level = random.choice(list(Level))
            request = WriteRequest(key, b"of a copy", "", level, majority(3) if level is Level.STRONG else 1, 1.0)
            self._loop.create_task(commands.submit(clone.node, request), context=clone.lifetime.context.copy())

    async def _change_release(self, random: Random) -> None:
        """Upgrade the member that runs the previous release, or roll one back if there is none."""
        older = (machine for machine in self._world.machines if machine.protocol == PREVIOUS_PROTOCOL)
        machine = next(older, None) or self._random_machine(random)
        machine.protocol = LATEST_PROTOCOL if machine.protocol == PREVIOUS_PROTOCOL else PREVIOUS_PROTOCOL
        self._record(f"{machine.name} gets protocol {machine.protocol}", "release changed")
        self._stop(machine)

    async def _restart(self, random: Random) -> None:
        self._stop(self._random_machine(random))

    def _stop(self, machine: Machine) -> None:
        if machine.process is not None and machine.process.is_serving and not self._world.is_rolled_back:
            self._record(f"{machine.name} is stopped", "graceful restart")
            self._loop.create_task(machine.process.stop(), context=machine.process.lifetime.context.copy())

    async def _pause(self, random: Random) -> None:
        machine = self._random_machine(random)
        process = machine.process
        if process is None:
            return
        self._record(f"{machine.name} is paused", "paused")
        process.lifetime.pause()
        await self._sleep(random.expovariate(1 / self._options.down_s))
        if process.lifetime.is_alive:
            self._world.trace.note(self._loop.time(), f"-- {machine.name} is resumed")
            process.lifetime.resume()

    # -- clocks ------------------------------------------------------------------------------------------------

    async def _clock_jump(self, random: Random) -> None:
        machine = self._random_machine(random)
        options = self._options
        is_far = random.random() < options.far_jumps
        step_s = (
            random.choice((5.0, 60.0, 3600.0)) * options.clock_offset_max_s
            if is_far
            else random.random() * options.clock_offset_max_s / 2
        )
        step_s *= random.choice((-1, 1))
        self._record(
            f"the wall clock of {machine.name} steps by {step_s:.3f} s",
            "clock jump beyond the allowed offset" if is_far else "clock jump",
        )
        machine.clock.skew_ms = machine.base_skew_ms + step_s * 1000
        await self._sleep(random.expovariate(1 / 5.0))
        machine.clock.skew_ms = machine.base_skew_ms
        self._world.trace.note(self._loop.time(), f"-- the wall clock of {machine.name} is right again")

    # -- disks -------------------------------------------------------------------------------------------------

    async def _slow_disk(self, random: Random) -> None:
        machine = self._random_machine(random)
        slow_s = random.choice((0.05, 0.3, 1.5))
        self._record(f"the disk of {machine.name} takes {slow_s} s per commit", "slow disk")
        machine.commit_s = slow_s
        await self._sleep(random.expovariate(1 / 3.0))
        machine.commit_s = self._options.commit_s

    async def _full_disk(self, random: Random) -> None:
        machine = self._random_machine(random)
        is_completely_full = random.random() < 0.5
        self._record(
            f"the disk of {machine.name} is {'completely' if is_completely_full else 'almost'} full", "full disk"
        )
        machine.directory.bytes_free = 0 if is_completely_full else RESERVE_BYTES // 2
        await self._sleep(random.expovariate(1 / 4.0))
        machine.directory.bytes_free = PLENTY_BYTES

    async def _failing_disk(self, random: Random) -> None:
        machine = self._random_machine(random)
        if machine.process is None or self._world.recovering_members():
            return
        applied = random.random() < 0.5
        self._record(
            f"the next commit of {machine.name} fails, {'but is written' if applied else 'and is lost'}",
            "failing disk",
        )
        process = machine.process
        process.engine.fail_next_commit("the disk failed", applied=applied)
        await self._sleep(random.expovariate(1 / self._options.down_s))
        if machine.process is None:
            self._start(machine)

    async def _corrupt_record(self, random: Random) -> None:
        machine = self._random_machine(random)
        world = self._world
        states = machine.directory.states
        if machine.process is None or not states or not world.may_lose_state():
            return
        if machine not in world.members or any(
            other.directory.corrupt_rows for other in world.machines if other is not machine
        ):
            return
        key = random.choice(sorted(states))
        self._record(f"the row of {key!r} becomes corrupt at {machine.name}", "corrupt record")
        machine.directory.corrupt_rows[key] = "a bit has flipped"
        world.note_corruption(machine, key)


def commits_heard(peers: RememberedPeers, node_id: int) -> int:
    """Return the commit sequence number that `peers` remembers of a member, or 0 if the member is unknown."""
    state = peers.state_before(node_id, boot=0)
    return 0 if state is None else state.commit_sequence
