"""The faults that last until the scenario ends them.

Each function injects its fault and describes it in the trace. A fault that repeats runs until it is cancelled.
"""

import asyncio
from math import inf
from random import Random

from tests.simulation.machine import RESERVE_BYTES, Machine


def _note(machine: Machine, text: str) -> None:
    machine.network.trace.note(machine.network.loop.time(), f"-- lasting fault of {machine.name}: {text}")


async def _hang_commits(machine: Machine, random: Random) -> None:
    _note(machine, "its commits hang")
    machine.slow_down_disk(inf, includes_reads=False)


async def _hang_disk(machine: Machine, random: Random) -> None:
    _note(machine, "its commits and reads hang")
    machine.slow_down_disk(inf, includes_reads=True)


async def _crawl(machine: Machine, random: Random) -> None:
    delay_s, includes_reads = random.choice((0.3, 0.6, 1.5, 4.0)), random.random() < 0.5
    _note(machine, f"each commit{' and read' * includes_reads} takes {delay_s} s")
    machine.slow_down_disk(delay_s, includes_reads=includes_reads)


async def _stall_repeatedly(machine: Machine, random: Random) -> None:
    stall_s, gap_s, includes_reads = (
        random.choice((1.0, 2.0, 5.0)),
        random.choice((0.3, 1.0, 3.0)),
        random.random() < 0.5,
    )
    _note(machine, f"its commits{' and reads' * includes_reads} stall for {stall_s} s, with gaps of {gap_s} s")
    while True:
        machine.slow_down_disk(inf, includes_reads=includes_reads)
        await asyncio.sleep(stall_s)
        machine.repair_disk()
        await asyncio.sleep(gap_s)


async def _fill_disk(machine: Machine, random: Random) -> None:
    machine.directory.bytes_free = random.choice((0, RESERVE_BYTES // 2))
    _note(machine, f"its disk has {machine.directory.bytes_free} bytes free")


async def _starve(machine: Machine, random: Random) -> None:
    running_s, period_s = random.choice(((0.02, 0.2), (0.05, 0.5), (0.1, 1.0)))
    _note(machine, f"it runs for {running_s} s of every {period_s} s")
    while True:
        if machine.process is not None:
            machine.process.lifetime.pause()
        await asyncio.sleep(period_s - running_s)
        if machine.process is not None:
            machine.process.lifetime.resume()
        await asyncio.sleep(running_s)


async def _pause(machine: Machine, random: Random) -> None:
    _note(machine, "it is paused")
    if machine.process is not None:
        machine.process.lifetime.pause()


async def _kill(machine: Machine, random: Random) -> None:
    _note(machine, "it is dead")
    machine.kill("for good", notifies_peers=random.random() < 0.5)


async def _isolate(machine: Machine, random: Random) -> None:
    _note(machine, "all its links are cut")
    machine.network.isolate(machine.host)


async def _cut_one_way(machine: Machine, random: Random) -> None:
    network = machine.network
    direction = random.choice(("outgoing frames", "incoming frames", "incoming connections"))
    _note(machine, f"its {direction} are dropped")
    if direction == "incoming connections":
        network.block_calls_to(machine.host)
        return
    for source, target in network.links:
        if machine.host == (source if direction == "outgoing frames" else target):
            network.cut(source, target)


async def _cut_some_links(machine: Machine, random: Random) -> None:
    peers = [target for source, target in machine.network.links if source == machine.host]
    unreachable = random.sample(peers, random.randrange(1, len(peers)))
    _note(machine, f"its links to the hosts {unreachable} are cut")
    for peer in unreachable:
        machine.network.cut(machine.host, peer)
        machine.network.cut(peer, machine.host)


FAULTS = {
    "hung commits": _hang_commits,
    "hung disk": _hang_disk,
    "crawling disk": _crawl,
    "stalling disk": _stall_repeatedly,
    "full disk": _fill_disk,
    "starved process": _starve,
    "paused process": _pause,
    "dead process": _kill,
    "isolated node": _isolate,
    "one-way links": _cut_one_way,
    "some broken links": _cut_some_links,
}
