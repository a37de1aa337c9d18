"""Tests quotas where members are apart, fail or change. The specification has the rules for one writer at one node."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import pytest

from kvstore.cluster.membership.steps import Replace
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import AppendAction, OperationResult
from kvstore.cluster.model.policies import Policy, PolicyUpdate
from kvstore.cluster.model.quotas import Usage
from kvstore.cluster.model.requests import OverQuota, WriteOk
from kvstore.cluster.quotas import tally
from tests.simulation.runner import run_seed
from tests.simulation.scenarios import Operator
from tests.simulation.test_outbox import change, heal_and_deliver
from tests.simulation.test_sites import HERE, LOCAL_S, SETTLED_S, SITES, Site
from tests.simulation.world import SimulatedWorld
from tests.support.tiers import quick_first

PREFIX = b"site/"


def run(script: Callable[[Site], Awaitable[None]], **options: Any) -> None:
    async def settle_and_run(world: SimulatedWorld) -> None:
        await asyncio.sleep(SETTLED_S)
        await script(Site(world, "site", 0))

    run_seed(0, replace(SITES, **options), script=settle_and_run)


async def set_policy(site: Site, **settings: int) -> None:
    await site.send(lambda node: node.policies.change(PREFIX, Policy(**settings), 4.0))
    assert await site.send(lambda node: node.policies.announce(4.0)) == ()


async def usage(site: Site, host: int = HERE) -> Usage:
    return (await site.send(lambda node: node.quotas.current_usage(3.0), host))[PREFIX]


async def fill(site: Site, hosts: list[int], level: Level = Level.STRONG) -> list[str]:
    """Create keys through each host in turn until one is refused, and return them."""
    keys: list[str] = []
    while len(keys) < 200:
        key = f"site/{next(site.numbers):05}"
        if isinstance(outcome := await site.put(key, b"value", level, hosts[len(keys) % len(hosts)]), OverQuota):
            return keys
        assert isinstance(outcome, WriteOk)
        keys.append(key)
    raise AssertionError("no write was refused")


@pytest.mark.parametrize(
    ("nodes", "hosts", "excess"),
    [
        (3, [0, 1, 2], 1),
        pytest.param(5, [0], 0, marks=pytest.mark.extended),
        pytest.param(5, [0, 1, 2, 3, 4], 3, marks=pytest.mark.extended),
    ],
)
def test_one_writer_stops_at_the_limit_and_can_still_overwrite(nodes: int, hosts: list[int], excess: int) -> None:
    async def script(site: Site) -> None:
        await set_policy(site, keys_max=30)
        keys = await fill(site, hosts)
        assert 30 <= len(keys) <= 30 + excess
        for key in keys[:10]:
            assert isinstance(await site.put(key, b"other"), WriteOk)
            assert isinstance(await site.put(key, None, host=1), WriteOk)
        assert len(await fill(site, [2])) == 40 - len(keys)

    run(script, nodes=nodes, delay_s=0.001)


def test_concurrent_writers_at_one_node_get_exactly_the_room() -> None:
    async def script(site: Site) -> None:
        await set_policy(site, keys_max=50)
        assert sum(map(len, await asyncio.gather(*(fill(site, [HERE]) for _ in range(8))))) == 50

    run(script)


def test_write_within_a_quota_takes_no_further_round_trip() -> None:
    async def script(site: Site) -> None:
        await set_policy(site, keys_max=200)
        await usage(site)
        for _ in range(10):
            key = site.name_with_primary(1)
            assert isinstance(await site.put(key, b"v"), WriteOk)
            assert site.took_one_round_trip
            await asyncio.sleep(4 * site.options.delay_s)
            assert isinstance(await site.put(key, b"longer", request_id=site.request_id()), WriteOk)
            assert site.took_one_round_trip
        for _ in range(10):
            assert isinstance(await site.put(site.name_with_primary(1), b"v", Level.WEAK), WriteOk)
            assert site.took_s < LOCAL_S

    run(script)


@pytest.mark.parametrize("keep_versions", quick_first(1, [3, 0]))
def test_retry_of_an_applied_write_gets_its_result(keep_versions: int) -> None:
    async def script(site: Site) -> None:
        await set_policy(site, keys_max=1, keep_versions=keep_versions)
        request_id = site.request_id()
        first = await site.put("site/a", b"v", request_id=request_id)
        await site.put("site/a", None)
        assert len(await fill(site, [1])) == 1
        assert (await site.put("site/a", b"v", host=1, request_id=request_id)).version == first.version
        assert isinstance(await site.put("site/a", b"v", host=1, request_id=site.request_id()), OverQuota)

    run(script)


@pytest.mark.parametrize("nodes", quick_first(1, [3, 5]))
def test_each_side_of_a_partition_uses_the_room_once_and_loses_nothing(nodes: int) -> None:
    async def script(site: Site) -> None:
        await set_policy(site, keys_max=12)
        await usage(site)
        site.world.network.isolate(HERE)
        await asyncio.sleep(5)
        append = AppendAction(b"line", "", 100)
        for number in range(4):
            assert isinstance(await change(site, f"site/log{number}", append), OperationResult)
        assert (len(await fill(site, [HERE], Level.EVENTUAL)), len(await fill(site, [1]))) == (8, 12)
        await asyncio.sleep(3)
        assert isinstance(await change(site, "site/log4", append), OverQuota)
        await heal_and_deliver(site)
        assert ((await usage(site)).keys, await site.get("site/log3", host=1)) == (24, b"line")

    run(script, nodes=nodes)


def test_count_is_exact_although_writes_race_with_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tally, "PAGE_ROWS", 2)

    async def script(site: Site) -> None:
        keys = [f"site/{number:02}" for number in range(30)]

        async def churn(number: int, key: str) -> None:
            for step in range(number, number + 12):
                await (site.increment(key) if step % 3 == 1 else site.put(key, b"1" * step if step % 3 else None))

        await asyncio.gather(*(site.put(key, b"1") for key in keys))
        await asyncio.gather(set_policy(site, keys_max=1_000), *(churn(*each) for each in enumerate(keys)))
        sizes = [len(key) + len(value) for key in keys if (value := await site.get(key))]
        assert await usage(site) == Usage(len(sizes), sum(sizes))

    run(script, delay_s=0.001)


@pytest.mark.extended
def test_usage_survives_an_outage_a_restart_and_a_replacement() -> None:
    async def script(site: Site) -> None:
        world = site.world
        await set_policy(site, keys_max=10)
        keys = await fill(site, [HERE])
        world.machines[2].kill("outage")
        await asyncio.sleep(3)
        for key in keys[:5]:
            assert isinstance(await site.put(key, None), WriteOk)
        assert len(await fill(site, [1])) == 5
        world.machines[2].start()
        await asyncio.sleep(5)
        assert await fill(site, [2]) == []
        await Operator(world, "operator", 0).commit(1, [Replace("n0", "n3")])
        await world.wait_until(lambda: "n0" not in world.topology.by_name, 60.0, "n0 has left")
        await asyncio.sleep(3)
        assert (await fill(site, [3]), await usage(site, 3)) == ([], Usage(10, 150))

    run(script, spares=1, delay_s=0.001)


@pytest.mark.extended
def test_long_ttls_and_old_history_free_their_space() -> None:
    async def script(site: Site) -> None:
        await set_policy(site, bytes_max=10_000, keep_versions=100, keep_for_ms=2 * tally.HORIZON_MS)
        for _ in range(40):
            await site.put("site/a", b"four", ttl_ms=5 * tally.HORIZON_MS)
        for expected in (Usage(1, 410), Usage(1, 20), Usage(0, 10), Usage()):
            assert await usage(site) == expected
            for machine in site.world.members:
                machine.clock.skew_ms += 3 * tally.HORIZON_MS
            await asyncio.sleep(3)

    run(script, delay_s=0.001)


@pytest.mark.parametrize("fault", quick_first(1, ["paused", "starved", "hung disk"]))
def test_sick_member_does_not_delay_writes_near_the_limit(fault: str) -> None:
    async def script(site: Site) -> None:
        await set_policy(site, keys_max=6)
        await usage(site)
        machine = site.world.machines[2]
        if fault == "hung disk":
            machine.slow_down_disk(60.0, includes_reads=True)
        for _ in range(1 if fault == "paused" else 6):
            if fault != "hung disk":
                machine.process.lifetime.pause()
            keys = [site.name_with_primary(HERE) for _ in range(7)]
            for key, expected in zip(keys, [WriteOk] * 6 + [OverQuota], strict=True):
                assert isinstance(await site.put(key, b"v"), expected)
                assert site.took_s < 0.3
            for key in keys:
                await site.put(key, None)
            machine.process.lifetime.resume()
            await asyncio.sleep(0.05)
        machine.repair_disk()

    run(script, delay_s=0.001)


def test_application_that_keeps_hitting_its_quota_delays_nobody() -> None:
    async def script(site: Site) -> None:
        await site.send(lambda node: node.policies.change(b"", Policy(keys_max=10_000), 4.0))
        await set_policy(site, keys_max=1)
        (key,) = await fill(site, [HERE])
        refused = asyncio.gather(*(site.put(f"site/more{number}", b"v") for number in range(20)))
        await asyncio.sleep(LOCAL_S)
        assert isinstance(await site.put("other", b"v", Level.WEAK), WriteOk)
        assert site.took_s < LOCAL_S
        assert {*map(type, await refused)} == {OverQuota}
        assert isinstance(await site.put("site/more", b"v"), OverQuota)
        assert site.took_one_round_trip
        await site.put(key, None)
        assert len(await fill(site, [HERE])) == 1

    run(script)


async def cut_off_with_quota(site: Site, **settings: int) -> None:
    await set_policy(site, **settings)
    await usage(site)
    site.world.network.isolate(HERE)
    await asyncio.sleep(5)


@pytest.mark.parametrize("action", quick_first(1, [None, AppendAction(b"line", "", 100)]), ids=["increment", "append"])
def test_expired_changes_free_their_space_at_a_cut_off_site(action: AppendAction | None) -> None:
    async def script(site: Site) -> None:
        await cut_off_with_quota(site, keys_max=2)
        await change(site, "site/lasting", action, ttl_ms=1_000)
        await change(site, "site/lasting", action)  # Without a TTL, this change outlives the first value.
        for key in ("site/a", "site/a", "site/b", "site/a"):
            assert isinstance(await change(site, key, action, ttl_ms=1_000), OperationResult)
            assert isinstance(await change(site, "site/more", action), OverQuota)
            await asyncio.sleep(1.1)

    run(script)


def test_expired_and_replaced_hints_free_their_space() -> None:
    async def script(site: Site) -> None:
        await cut_off_with_quota(site, keys_max=2)
        names = (f"site/{number}" for number in range(100))
        keys = [name for name in names if HERE not in site.world.topology.replicas_of(name.encode())]
        for value in (b"1", b"2", b"3", None):
            assert isinstance(await site.put(keys[0], value, Level.EVENTUAL), WriteOk)
        for window in (keys[1:4], keys[4:7]):
            outcomes = [type(await site.put(key, b"v", Level.EVENTUAL, ttl_ms=1_000)) for key in window]
            assert outcomes == [WriteOk, WriteOk, OverQuota]
            await asyncio.sleep(1.1)

    run(script, nodes=5)


def test_undelivered_changes_do_not_slow_a_cut_off_site() -> None:
    async def script(site: Site) -> None:
        await cut_off_with_quota(site, bytes_max=10_000)
        steps = [(9_000, OperationResult), *[(90, OperationResult)] * 11, (90, OverQuota)]
        for size, expected in steps:
            assert isinstance(await change(site, "site/log", AppendAction(bytes(size), "", 20_000)), expected)
            assert site.took_s < 0.05

    run(script)


@pytest.mark.parametrize("keys_max", [3, 0])
def test_member_that_missed_a_relaxed_quota_reads_it_before_it_refuses_a_write(keys_max: int) -> None:
    async def script(site: Site) -> None:
        await set_policy(site, keys_max=1)
        await fill(site, [2])
        update = PolicyUpdate(keys_max=keys_max)
        await site.send(lambda node: node.policies.change(PREFIX, update, 4.0, may_only_relax_quota=True))
        for host in (0, 1):
            await site.send(lambda node: node.policies.refresh(), host)
        assert isinstance(await site.put("site/more", b"v", host=2), WriteOk)

    run(script, delay_s=0.001)
