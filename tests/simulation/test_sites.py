"""Tests in virtual time what requests cost and return when the three members are at three sites."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import count, islice
from typing import Any
from unittest.mock import patch

import pytest

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.locks.outcomes import LockGranted, LockReleased
from kvstore.cluster.model.locks.state import LockRequest, lock_key
from kvstore.cluster.model.operations import AddAction, AtomicOperation, OperationFailed
from kvstore.cluster.model.requests import (
    Condition,
    ConditionKind,
    FencingToken,
    InvalidFence,
    ListRequest,
    ReadRequest,
    ReplicasUnavailable,
    WriteOk,
)
from kvstore.cluster.recovery.state_loss import ALONE_AFTER_S
from kvstore.cluster.transactions.outcomes import TransactionRequest, TxnCompleted
from kvstore.cluster.transactions.transaction import Transaction
from kvstore.storage.request_log import RequestId
from tests.simulation.clients import SimulatedClient
from tests.simulation.options import SimulationOptions
from tests.simulation.runner import run_seed
from tests.simulation.world import SimulatedWorld
from tests.support import commands
from tests.support.snapshot_listings import snapshot_page
from tests.support.tiers import quick_first
from tests.support.write_requests import WriteRequest

SITES = SimulationOptions(
    clients=0, partitions=16, duration_s=600.0, delay_s=0.03, commit_s=0.001, anti_entropy_interval_s=20.0
)
SETTLED_S = 6.0
"""After this long, the nodes know their distances and expect no other proposer."""
LOCAL_S = 0.01
HERE = 0


class Connected:
    is_connected = True

    def on_disconnect(self, callback: Callable[[], None]) -> None:
        pass


class Site(SimulatedClient):
    """A client of the node HERE. `took_s` is the duration of its latest call."""

    numbers = count()

    async def send(self, work: Callable[[Any], Any], host: int = HERE) -> Any:
        began_s = self.loop.time()
        outcome = await self.call(host, work, 4.0)
        self.took_s = self.loop.time() - began_s
        return outcome

    @property
    def took_one_round_trip(self) -> bool:
        return 2 * self.options.delay_s <= self.took_s < 3.9 * self.options.delay_s  # A delay has 50% of jitter.

    def name_with_primary(self, host: int, key_of: Callable[[str], bytes] = str.encode) -> str:
        names = (f"site/{number}" for number in islice(self.numbers, 1_000))
        return next(name for name in names if self.world.topology.replicas_of(key_of(name))[0] == host)

    async def put(self, key: str, value: bytes | None, level: Level = Level.STRONG, host: int = HERE, **fields: Any):
        request = WriteRequest(key.encode(), value, "", level, 2 if level is Level.STRONG else 1, 4.0, **fields)
        return await self.send(lambda node: commands.submit(node, request), host)

    async def get(self, key: str, level: Level = Level.STRONG, host: int = HERE) -> bytes | None:
        request = ReadRequest(key.encode(), level, 2 if level is Level.STRONG else 1, 4.0)
        record = (await self.send(lambda node: node.router.read(request), host)).record
        return record and record.value

    async def list_weakly(self, limit: int) -> Any:
        return await self.send(
            lambda node: node.lister.page(ListRequest(b"site/", None, limit, True, Level.WEAK, 1, 4.0))
        )

    async def increment(self, key: str) -> Any:
        request = TransactionRequest([(key.encode(), AtomicOperation(AddAction("1")))], 2, 4.0)
        return await self.send(lambda node: node.transactions.execute(request))

    def request_id(self) -> RequestId:
        number = next(self.numbers)
        return RequestId(1, number, self.world.machines[HERE].process.node.ballots.now_ms(), number)


def at_sites(script: Callable[[Site], Awaitable[None]], delay_s: float = SITES.delay_s, **options: Any) -> None:
    async def settle_and_run(world: SimulatedWorld) -> None:
        await asyncio.sleep(SETTLED_S)
        await script(Site(world, "site", 0))

    run_seed(0, replace(SITES, delay_s=delay_s, **options), script=settle_and_run)


@pytest.mark.parametrize("delay_s", quick_first(1, [0.03, 0.075]))
def test_strong_requests_take_one_round_trip_from_a_site_without_the_primary(delay_s: float) -> None:
    async def script(site: Site) -> None:
        async def assert_quick(call: Awaitable[Any], expected: type) -> Any:
            await asyncio.sleep(4 * delay_s)
            outcome = await call
            assert isinstance(outcome, expected)
            assert site.took_one_round_trip, (outcome, site.took_s)
            return outcome

        key = site.name_with_primary(1)
        await assert_quick(site.put(key, b"1"), WriteOk)
        written = await assert_quick(site.put(key, b"2", request_id=site.request_id()), WriteOk)
        await assert_quick(site.put(key, b"3", condition=Condition(ConditionKind.IF_VERSION, written.version)), WriteOk)
        await assert_quick(site.increment(key), TxnCompleted)
        assert await assert_quick(site.get(key), bytes) == b"4"
        name = site.name_with_primary(2, lock_key)
        first, second = (LockRequest(token=bytes([number]) * 32, owner="", ttl_ms=10_000) for number in (1, 2))
        await site.send(lambda node: node.locks.acquire(name, first, 0, 4.0, Connected()))
        await assert_quick(site.send(lambda node: node.locks.renew(name, first.token, 4.0)), LockGranted)
        await assert_quick(site.send(lambda node: node.locks.release(name, first.token, 4.0)), LockReleased)
        await assert_quick(site.send(lambda node: node.locks.acquire(name, second, 0, 4.0, Connected())), LockGranted)

    at_sites(script, delay_s)


@pytest.mark.parametrize("second", [AddAction("1"), None])
def test_transaction_takes_two_round_trips_from_a_site_without_its_primaries(second: AddAction | None) -> None:
    async def script(site: Site) -> None:
        keys = [site.name_with_primary(1).encode(), site.name_with_primary(2).encode()]
        operations = list(zip(keys, (AtomicOperation(AddAction("1")), AtomicOperation(second)), strict=True))
        await site.put(keys[1].decode(), b"0")
        for _ in range(2):
            await asyncio.sleep(1)
            outcome = await site.send(lambda node: node.transactions.execute(TransactionRequest(operations, 2, 4.0)))
            assert isinstance(outcome, TxnCompleted)
        assert site.took_s < 2 * 3 * site.options.delay_s  # A delay has 50% of jitter.

    at_sites(script)


def test_transaction_does_not_start_again_because_a_distant_primary_is_still_syncing() -> None:
    async def script(site: Site) -> None:
        operations = [(site.name_with_primary(host).encode(), AtomicOperation(AddAction("1"))) for host in (1, 2)]
        request = TransactionRequest(operations, 2, 4.0)
        for host in (1, 2):
            site.world.machines[host].slow_down_disk(0.15, includes_reads=False)
        with patch.object(Transaction, "run", autospec=True, side_effect=Transaction.run) as attempts:
            for _ in range(6):
                assert isinstance(await site.send(lambda node: node.transactions.execute(request)), TxnCompleted)
                await asyncio.sleep(1)
        assert attempts.call_count == 6

    at_sites(script)


def test_distant_primary_does_not_commit_a_transaction_whose_compared_key_has_changed_there() -> None:
    async def script(site: Site) -> None:
        written, compared = site.name_with_primary(1), site.name_with_primary(1)
        await site.put(written, b"1")
        await site.put(compared, b"old")
        await asyncio.sleep(1)
        operations = [
            (written.encode(), AtomicOperation(AddAction("1"))),
            (compared.encode(), AtomicOperation(None, equals=b"old")),
        ]
        running = asyncio.ensure_future(
            site.send(lambda node: node.transactions.execute(TransactionRequest(operations, 2, 4.0)))
        )
        await asyncio.sleep(2.1 * site.options.delay_s)  # The write reaches the coordinator after its own check.
        await site.put(compared, b"new", host=1)
        assert isinstance((await running).result, OperationFailed)
        assert await site.get(written) == b"1"

    at_sites(script)


@pytest.mark.parametrize("primary", [HERE, 1])
def test_weak_write_waits_only_for_the_local_disk_and_later_requests_of_its_node_see_it(primary: int) -> None:
    async def script(site: Site) -> None:
        changed, deleted, new = (site.name_with_primary(primary) for _ in range(3))
        for key in (changed, deleted):
            await site.put(key, b"1")
        for key, value in ((changed, b"10"), (changed, b"20"), (changed, b"30"), (deleted, None), (new, b"new")):
            assert isinstance(await site.put(key, value, Level.WEAK), WriteOk)
            assert site.took_s < LOCAL_S
            assert await site.get(key, Level.WEAK) == value
        assert {row.key.decode(): row.value for row in (await site.list_weakly(10)).entries} == {
            changed: b"30",
            new: b"new",
        }
        assert (await site.list_weakly(0)).count == 2
        read, _ = await asyncio.gather(site.get(deleted), site.increment(changed))
        assert (read, await site.get(changed, host=2)) == (None, b"31")

    at_sites(script)


def test_weak_writes_of_a_hot_key_do_not_fill_the_queue_of_its_primary() -> None:
    async def script(site: Site) -> None:
        key = site.name_with_primary(1)
        await site.put(key, b"strong")
        for number in range(100):
            await site.put(key, b"%d" % number, Level.WEAK)
        assert await site.get(key) == b"99"
        assert site.took_s < 1.0

    at_sites(script)


def test_strong_write_of_a_session_supersedes_its_deferred_write_at_another_site() -> None:
    async def script(site: Site) -> None:
        key = site.name_with_primary(1)
        await site.put(key, b"first")
        await asyncio.sleep(1.0)
        site.world.network.isolate(HERE)
        weak = await site.put(key, b"weak", Level.WEAK)
        assert (await site.put(key, b"last", host=2, above=weak.version)).version > weak.version
        site.world.heal()
        node = site.world.machines[HERE].process.node
        await site.world.wait_until(lambda: not node.undelivered_writes().waiting, 30.0, "the write is merged")
        assert await site.get(key) == b"last"

    at_sites(script)


@pytest.mark.extended
def test_cut_off_site_counts_its_waiting_and_superseded_writes() -> None:
    async def script(site: Site) -> None:
        deferred, hinted, kept = (site.name_with_primary(1) for _ in range(3))
        await site.put(deferred, b"strong")
        await asyncio.sleep(1.0)
        site.world.network.isolate(HERE)
        for key in (deferred, hinted, kept):
            await site.put(key, b"here", Level.WEAK)
            assert site.took_s < 2 * LOCAL_S
            await asyncio.sleep(20.0 if key == deferred else 0.0)
        node = site.world.machines[HERE].process.node
        assert node.undelivered_writes() == (3, pytest.approx(20.0, abs=0.5), 0)
        await asyncio.sleep(45.0)  # The primary's prepared ballot expires.
        await site.put(deferred, b"there", host=2)
        await site.put(hinted, b"there", Level.WEAK, host=2)
        site.world.heal()
        await site.world.wait_until(lambda: not node.undelivered_writes().waiting, 30.0, "the writes are delivered")
        assert node.undelivered_writes() == (0, 0.0, 2)
        assert [await site.get(key) for key in (deferred, hinted, kept)] == [b"there", b"there", b"here"]

    at_sites(script)


def test_node_that_restarts_without_a_majority_serves_only_weak_requests() -> None:
    async def script(site: Site) -> None:
        stored, deferred, new = (site.name_with_primary(1) for _ in range(3))
        for key in (stored, deferred):
            await site.put(key, b"strong")
        await asyncio.sleep(1.0)
        site.world.network.isolate(HERE)
        await site.put(deferred, b"weak", Level.WEAK)
        machine = site.world.machines[HERE]
        machine.kill("while it is cut off")
        await asyncio.sleep(1.0)
        machine.start()
        await asyncio.sleep(2 * ALONE_AFTER_S)
        assert isinstance(await site.put(new, b"new", Level.WEAK), WriteOk)
        expected = {stored: b"strong", deferred: b"weak", new: b"new"}
        assert {key: await site.get(key, Level.WEAK) for key in expected} == expected
        assert {row.key.decode(): row.value for row in (await site.list_weakly(10)).entries} == expected
        assert isinstance(await site.put(stored, b"no"), ReplicasUnavailable)
        site.world.heal()
        node = machine.process.node
        await site.world.wait_until(lambda: not node.undelivered_writes().waiting, 30.0, "the writes are delivered")
        assert {key: await site.get(key, host=2) for key in expected} == expected

    at_sites(script)


def test_retry_safe_write_moves_on_before_its_silent_primary_counts_as_down() -> None:
    async def script(site: Site) -> None:
        key = site.name_with_primary(1)
        await site.put(key, b"first")
        site.world.network.isolate(1)
        assert isinstance(await site.put(key, b"second", request_id=site.request_id()), WriteOk)
        assert site.took_s < 0.55

    at_sites(script)


@pytest.mark.parametrize("limit", [2, 100])
def test_snapshot_listing_of_a_quiet_prefix_takes_one_more_round_trip(limit: int) -> None:
    async def script(site: Site) -> None:
        for number in range(4):
            await site.put(f"site/{number}", b"1")
        await asyncio.sleep(1)
        request = ListRequest(b"site/", None, limit, True, Level.STRONG, 2, 4.0)
        page = await site.send(lambda node: snapshot_page(node, request))
        assert len(page.entries) == min(limit, 4)
        assert site.took_s < 2 * 3.1 * SITES.delay_s  # A delay has 50% of jitter.

    at_sites(script)


@pytest.mark.parametrize("absent_s", quick_first(1, [1.0, 1.13, 1.27]))
def test_returning_node_does_not_give_up_its_primary_role(absent_s: float) -> None:
    """For a moment, its peers still report that they cannot connect to it. Its keys would get two primaries."""

    async def script(site: Site) -> None:
        machine = site.world.machines[HERE]
        machine.kill("to restart it")
        await asyncio.sleep(absent_s)
        machine.start()
        await site.world.wait_until(lambda: hasattr(machine.process, "node"), 5.0, "the node has started")
        for _ in range(200):
            assert not machine.process.node.peer_health.is_unreachable
            await asyncio.sleep(0.01)

    at_sites(script, delay_s=0.001)


def test_all_reads_that_check_an_invented_fencing_token_share_one_deadline() -> None:
    async def script(site: Site) -> None:
        lock = LockRequest(token=bytes(32), owner="", ttl_ms=60_000)
        granted = await site.send(lambda node: node.locks.acquire("lock", lock, 0, 4.0, Connected()))
        invented = FencingToken("lock", granted.fence - 1)

        async def put_within(timeout_s: float) -> Any:
            """Raises Violation if the response comes after the deadline."""
            request = WriteRequest(b"k", b"v", "", Level.STRONG, 2, timeout_s, fence=invented)
            return await site.call(HERE, lambda node: commands.submit(node, request), timeout_s)

        outcomes = [await put_within(tenths / 10) for tenths in range(1, 20)]
        assert {type(outcome) for outcome in outcomes} == {ReplicasUnavailable, InvalidFence}

    at_sites(script, delay_s=0.15)
