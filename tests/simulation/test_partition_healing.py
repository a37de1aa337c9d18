"""Tests in virtual time how fast the weak writes of a partition are delivered, and how conflicts are counted."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import product
from typing import Any

import pytest
from structlog.testing import capture_logs

from kvstore.cluster.coordination.weak_writing.outages import POLL_S
from kvstore.cluster.coordination.weak_writing.superseded_writes import LINES_MAX, LOG_PERIOD_S
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import WriteOk
from kvstore.cluster.recovery.state_loss import ALONE_AFTER_S
from kvstore.process.redaction import redact_key
from kvstore.storage.ballot import version_text
from tests.simulation.runner import run_seed
from tests.simulation.test_sites import HERE, SETTLED_S, SITES, Site
from tests.simulation.world import SimulatedWorld
from tests.support.tiers import extended, quick_first

THERE = 1


class Partition(Site):
    @property
    def nodes(self) -> list[Any]:
        return [machine.process.node for machine in self.world.machines]

    @property
    def superseded(self) -> int:
        return sum(node.undelivered_writes().superseded for node in self.nodes)

    @property
    def waiting(self) -> int:
        return sum(node.undelivered_writes().waiting for node in self.nodes)

    def cut(self, minority: tuple[int, ...] = (HERE,)) -> None:
        for source, target in self.world.network.links:
            if (source in minority) != (target in minority):
                self.world.network.cut(source, target)

    def reconnect(self) -> None:
        """Restore all links, and keep their delay."""
        for pair in self.world.network.links:
            self.world.network.heal(*pair)

    async def write_all(self, keys: list[str], value: bytes | None, level: Level, host: int) -> list[WriteOk]:
        outcomes = []
        for first in range(0, len(keys), 200):
            outcomes += await asyncio.gather(*(self.put(key, value, level, host) for key in keys[first : first + 200]))
        assert all(isinstance(outcome, WriteOk) for outcome in outcomes), outcomes
        await asyncio.sleep(0.01)
        return outcomes

    async def restart(self) -> None:
        self.world.machines[HERE].kill("while it is cut off")
        await asyncio.sleep(1.0)
        self.world.machines[HERE].start()
        await asyncio.sleep(2 * ALONE_AFTER_S + 3.0)  # The node's ballots are no longer ahead of its clock.

    async def heal(self) -> None:
        """Heal the network, and wait until no write waits and all replicas are equal."""

        def has_converged() -> bool:
            roots = {
                (partition, self.nodes[node_id].trees.root(partition))
                for partition, node_ids in enumerate(self.world.topology.replica_ids)
                for node_id in node_ids
            }
            return len(roots) == SITES.partitions and not self.waiting

        self.reconnect()
        await self.world.wait_until(has_converged, 60.0, "the writes are on all replicas")


def run(script: Callable[[Partition], Awaitable[None]], **options: Any) -> None:
    async def settle_and_run(world: SimulatedWorld) -> None:
        await asyncio.sleep(SETTLED_S)
        await script(Partition(world, "site", 0))

    run_seed(0, replace(SITES, **options), script=settle_and_run)


def keys_of(name: object, count: int = 12) -> list[str]:
    return [f"{name}/{number}" for number in range(count)]


@pytest.mark.parametrize(
    ("nodes", "minority", "restarts"),
    [(3, (0,), False), extended(3, (0,), True), extended(5, (0,), False), extended(5, (0, 3), False)],
)
@pytest.mark.parametrize("repair_first", [False, extended(True)])
def test_each_write_that_loses_to_the_other_side_is_counted_once(
    nodes: int, minority: tuple[int, ...], restarts: bool, repair_first: bool
) -> None:
    sides = [(HERE, THERE, Level.EVENTUAL), (THERE, HERE, Level.EVENTUAL), (HERE, THERE, Level.STRONG)]
    cases = list(product(sides, (b"winner", None), (False, True)))

    async def script(site: Partition) -> None:
        def keys_for(case: Any) -> list[str]:
            """Return keys that have a majority on the larger side."""
            replicas_of = site.world.topology.replicas_of
            return [key for key in keys_of(case) if len(set(replicas_of(key.encode())) & set(minority)) < 2]

        for case in cases:
            if case[2]:  # This leaves a promise on the replicas.
                await site.write_all(keys_for(case), b"old", Level.STRONG, THERE)
        await asyncio.sleep(1.0)
        site.cut(minority)
        await asyncio.sleep(2.0)
        if restarts:
            await site.write_all(["first"], b"", Level.WEAK, HERE)
            await site.restart()
        for case in cases:
            await site.write_all(keys_for(case), b"loser", Level.EVENTUAL, case[0][0])
        await asyncio.sleep(61.0)  # The prepared ballots expire.
        for case in cases:
            (_, host, level), value, _ = case
            await site.write_all(keys_for(case), value, level, host)
        await asyncio.sleep(1.0)
        if repair_first:
            for node in site.nodes:
                node.hints._is_available = lambda node_id: False
            site.reconnect()
            await asyncio.sleep(10.0)
            for node in site.nodes:
                del node.hints._is_available
        await site.heal()
        keys = [key for case in cases for key in keys_for(case)]
        assert site.superseded == len(keys)
        for host in (HERE, THERE):
            await site.write_all(keys, b"after", Level.WEAK, host)
            await site.heal()
        assert site.superseded == len(keys)

    run(script, nodes=nodes, anti_entropy_interval_s=1.0 if repair_first else 20.0)


@pytest.mark.extended
@pytest.mark.parametrize("has_promise", quick_first(1, [False, True]))
@pytest.mark.parametrize(("loser", "winner"), [(HERE, THERE), (THERE, HERE)])
def test_write_right_after_the_cut_is_counted(loser: int, winner: int, has_promise: bool) -> None:
    async def script(site: Partition) -> None:
        keys = keys_of("early")
        if has_promise:
            await site.write_all(keys, b"old", Level.STRONG, THERE)
            await asyncio.sleep(1.0)
        site.cut()
        await asyncio.sleep(POLL_S)
        for host in (loser, winner):
            await site.write_all(keys, b"", Level.WEAK, host)
            await asyncio.sleep(8.0)
        await site.heal()
        assert site.superseded == len(keys)

    run(script)


@pytest.mark.extended
@pytest.mark.parametrize("nodes", quick_first(1, [3, 5]))
def test_ordinary_overwrites_are_not_counted(nodes: int) -> None:
    async def script(site: Partition) -> None:
        seen, same_node, same_side, healthy = map(keys_of, range(4))
        await asyncio.gather(*(site.write_all(healthy, b"", Level.WEAK, host) for host in range(nodes)))
        await site.write_all(seen, b"first", Level.WEAK, HERE)
        await site.heal()
        site.cut()
        await asyncio.sleep(2.0)
        for keys, host in ((seen, THERE), (same_node, HERE), (same_node, HERE), (same_side, THERE), (same_side, 2)):
            await site.write_all(keys, b"", Level.EVENTUAL, host)
            await asyncio.sleep(0.5)
        await site.heal()
        assert site.superseded == 0

    run(script, nodes=nodes)


def test_log_names_both_writes_without_their_values_and_says_how_many_it_left_out() -> None:
    async def script(site: Partition) -> None:
        keys = keys_of("caf\u00e9\n", LINES_MAX + 5)
        site.cut()
        await asyncio.sleep(2.0)
        loser, *_ = await site.write_all(keys, b"secret", Level.WEAK, HERE)
        winner, *_ = await site.write_all(keys, b"secret", Level.WEAK, THERE)
        with capture_logs() as logs:
            await site.heal()
            await asyncio.sleep(LOG_PERIOD_S)
        *lines, summary = (line for line in logs if "superseded" in line["event"])
        assert (len(lines), summary["left_out"]) == (LINES_MAX, 5)
        assert lines[0]["event"] == "Weak write superseded by a later write through another node"
        members = site.world.topology.by_node_id
        assert {name: value for name, value in lines[0].items() if name not in ("event", "log_level")} == {
            "key": redact_key("caf\u00e9\n/0"),
            "loser_version": version_text(loser.version),
            "loser_node": members[HERE].name,
            "loser_zone": members[HERE].zone,
            "winner_version": version_text(winner.version),
            "winner_node": members[THERE].name,
            "winner_zone": members[THERE].zone,
        }

    run(script)


@pytest.mark.extended
@pytest.mark.parametrize(("new_keys", "within_s"), [(0, 1.5), pytest.param(2_500, 5.0, marks=pytest.mark.extended)])
def test_waiting_writes_are_delivered_in_a_few_round_trips(new_keys: int, within_s: float) -> None:
    async def script(site: Partition) -> None:
        promised = {host: keys_of(host, 200) for host in (HERE, THERE)}
        for keys in promised.values():
            await site.write_all(keys, b"old", Level.STRONG, THERE)
        await asyncio.sleep(2.0)
        site.cut()
        await asyncio.sleep(2.0)
        for host, keys in promised.items():
            await site.write_all(keys, b"new", Level.WEAK, host)
        hinted = keys_of("hinted", new_keys)
        if new_keys:
            await site.write_all(hinted, b"new", Level.EVENTUAL, HERE)
            await site.restart()
            await site.write_all(keys_of("deferred", new_keys), b"new", Level.EVENTUAL, HERE)
        await asyncio.sleep(12.0)
        site.reconnect()
        await site.world.wait_until(
            lambda: all(node.context.transport.is_alive(HERE) for node in site.nodes), 3.0, "the node is back"
        )
        await site.world.wait_until(lambda: not site.waiting, within_s, "the writes are delivered")
        for key in (*promised[HERE], *keys_of("deferred", new_keys), *hinted):
            states = [machine.directory.states.get(key.encode()) for machine in site.world.machines]
            assert sum(bool(state and state.record and state.record.value == b"new") for state in states) >= 2

    run(script, delay_s=0.06, anti_entropy_interval_s=100.0)  # With its jitter, a round trip takes 150 ms.
