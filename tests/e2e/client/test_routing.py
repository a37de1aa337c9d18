"""Client-side routing on real nodes: writes go straight to their primaries, and node failures are still tolerated."""

import asyncio
import itertools
import re
import subprocess
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path

import aiohttp
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import kvstore
from kvstore.api.bodies import shared_calls
from kvstore.backends.cluster.routing.route import Destination
from kvstore.backends.cluster.routing.router import LEARN_AFTER, Router
from kvstore.backends.cluster.routing.table import RoutingTable, decode_overview
from kvstore.backends.cluster.transport.pipeline import SHARED_CALLS_MAX
from kvstore.client.async_client import AsyncClient
from tests.support.client_helpers import wait_for_routing_table
from tests.support.cluster_harness import ClusterHarness, clean_environment, kvstore_command, wait_until
from tests.support.http_client import FAILOVER_TIMEOUT_S, Client, clients_for, wait_all_alive
from tests.support.relay import Relay
from tests.support.tiers import extended

ZONES = ["a", "a", "b", "b", "c"]
WRITES = 40


@pytest.fixture(scope="module")
def cluster5(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    with ClusterHarness(tmp_path_factory.mktemp("cluster5"), 5, replicas=3, zones=ZONES) as cluster:
        yield cluster


def forwarded_writes(cluster: ClusterHarness) -> int:
    """Return the number of strong writes that all nodes together have forwarded."""
    return sum(_metric(cluster, name, "kvstore_handed_over_total") for name in cluster.names)


def _metric(cluster: ClusterHarness, name: str, metric: str) -> int:
    client = Client(cluster.http_address(name))
    page = client.call("GET", "/metrics").body.decode()
    client.close()
    return sum(int(float(value)) for value in re.findall(rf"^{metric}(?:{{.*}})? (\S+)$", page, re.MULTILINE))


def table_of(cluster: ClusterHarness) -> RoutingTable:
    overviews = {}
    for name in cluster.names:
        client = Client(cluster.http_address(name))
        overviews[cluster.url(name)] = decode_overview(client.call("GET", "/v1/cluster").body)
        client.close()
    table = RoutingTable.from_overviews(overviews, replica_offset=0)
    assert table is not None
    return table


def wait_for_shared_order(cluster: ClusterHarness) -> None:
    with clients_for(cluster) as clients:
        wait_until(
            lambda: all(client.call("GET", "/v1/cluster").json()["shared_orders"] for client in clients.values()),
            "all nodes to use the shared order",
        )


@asynccontextmanager
async def routed_client(endpoints: list[str], **options: object) -> AsyncIterator[AsyncClient]:
    """Yield a client that has learned the cluster's topology."""
    async with kvstore.connect(endpoints, **options) as client:  # type: ignore[arg-type]
        for number in range(LEARN_AFTER):
            await client.put(f"warm-{number}", "up")
        await wait_for_routing_table(client)
        yield client


@pytest.mark.parametrize("size", ["cluster3", extended("cluster5")])
@pytest.mark.alone
async def test_routed_writes_reach_their_primaries_without_forwarding(
    request: pytest.FixtureRequest, size: str
) -> None:
    cluster: ClusterHarness = request.getfixturevalue(size)
    wait_for_shared_order(cluster)
    async with routed_client(cluster.endpoints) as client:
        before = forwarded_writes(cluster)
        coordinators: Counter[str | None] = Counter()
        for number in range(WRITES):
            written = await client.put(f"routed/{number}", "v")
            assert written.receipt is not None
            coordinators[written.receipt.coordinator] += 1
        routed = forwarded_writes(cluster) - before
    async with kvstore.connect(cluster.endpoints[::-1], routing=False) as client:
        before = forwarded_writes(cluster)
        for number in range(WRITES):
            await client.put(f"routed/{number}", "v")
        unrouted = forwarded_writes(cluster) - before

    replicas = [_replica_names(cluster, f"routed/{number}") for number in range(WRITES)]
    assert coordinators == Counter(names[0] for names in replicas)
    assert len(coordinators) == len(set(map(frozenset, replicas))), "each replica set must have its own primary"
    assert routed == 0
    assert unrouted > WRITES / 2


@pytest.mark.parametrize("size", [1, extended(shared_calls.CALL_BODY_BYTES_MAX + 1)])
async def test_concurrent_writes_take_turns_at_the_replicas(cluster3: ClusterHarness, size: int) -> None:
    async def coordinators_of_a_burst() -> list[str | None]:
        puts = (client.put(f"turns/{number}", bytes(size)) for number in range(2 * SHARED_CALLS_MAX))
        return [written.receipt and written.receipt.coordinator for written in await asyncio.gather(*puts)]

    async with routed_client(cluster3.endpoints) as client, asyncio.timeout(FAILOVER_TIMEOUT_S):
        seen: set[str | None] = set()
        while seen != set(cluster3.names):
            seen.update(await coordinators_of_a_burst())
        # A node that has been silent for a while is probed first, which takes its calls out of the shared request.
        while size == 1 and len(set((await coordinators_of_a_burst())[:SHARED_CALLS_MAX])) > 1:
            pass


async def test_only_a_primary_with_many_writes_in_progress_says_that_it_is_busy(cluster3: ClusterHarness) -> None:
    async def is_busy(name: str, key: int) -> bool:
        async with session.put(f"{cluster3.url(name)}/v1/kv/busy/{key}", data=b"v") as response:
            assert response.status == 200
            return "KV-Busy" in response.headers

    async with aiohttp.ClientSession() as session, asyncio.timeout(FAILOVER_TIMEOUT_S):
        while not any(await asyncio.gather(*(is_busy("n1", key) for key in range(WRITES)))):
            pass
        assert not any(await asyncio.gather(*(is_busy("n2", key) for key in range(WRITES))))
        while await is_busy("n1", 0):
            pass


@pytest.mark.extended
@settings(max_examples=50)
@given(key=st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]), min_size=1, max_size=100))
def test_client_and_nodes_agree_on_the_primary_of_a_key(cluster5: ClusterHarness, key: str) -> None:
    client = Client(cluster5.http_address("n1"))
    expected = client.placement(key)
    client.close()
    table = table_of(cluster5)

    assert table.endpoint_for(Destination(key.encode(), True)) == cluster5.url(expected["primary"])
    replicas = {cluster5.url(replica["name"]) for replica in expected["replicas"]}
    assert table.endpoint_for(Destination(key.encode(), False)) in replicas


@pytest.mark.extended
async def test_routed_read_goes_to_a_replica_and_returns_the_written_value(cluster5: ClusterHarness) -> None:
    async with routed_client(cluster5.endpoints) as client:
        for level, number in itertools.product(("strong", "weak"), range(60)):
            key = f"five/{level}/{number}"
            written = await client.put(key, key, consistency=level)  # type: ignore[arg-type]
            found = await client.get(key, consistency=level)  # type: ignore[arg-type]
            assert found is not None, "a client must read from the replica that it wrote to"
            assert (found.text, found.version) == (key, written.version)
            assert found.receipt is not None
            assert found.receipt.coordinator in _replica_names(cluster5, key)


@pytest.mark.extended
async def test_transaction_goes_to_the_primary_of_its_lowest_key(cluster3: ClusterHarness) -> None:
    async with routed_client(cluster3.endpoints) as client:
        before = forwarded_writes(cluster3)
        for number in range(12):
            await client.txn([kvstore.Put(f"txn/{number}", "a"), kvstore.Get(f"txn/{number}")])
    assert forwarded_writes(cluster3) == before


async def test_batch_of_writes_goes_to_the_primary_of_its_first_key(cluster3: ClusterHarness) -> None:
    async with routed_client(cluster3.endpoints) as client:
        for key in (f"batch/{number}" for number in range(12)):
            written, _ = await client.batch([kvstore.Put(key, "a"), kvstore.Delete("batch/other")])
            assert written.receipt.coordinator == _replica_names(cluster3, key)[0]


async def test_concurrent_puts_are_spread_over_the_replicas(cluster3: ClusterHarness) -> None:
    """The first burst goes to the primary, and the first one for another node goes to that node alone."""
    wait_for_shared_order(cluster3)
    async with routed_client(cluster3.endpoints) as client:
        coordinators: Counter[str | None] = Counter()
        for _ in range(12):
            written = await asyncio.gather(*(client.put(f"spread/{number}", "v") for number in range(WRITES)))
            coordinators.update(each.receipt.coordinator for each in written)
    assert min(coordinators[name] for name in cluster3.names) >= 2 * WRITES, coordinators


def _replica_names(cluster: ClusterHarness, key: str) -> list[str]:
    client = Client(cluster.http_address("n1"))
    names = client.replicas(key)
    client.close()
    return names


@pytest.mark.extended
async def test_locks_votes_and_fencing_work_with_routing(cluster3: ClusterHarness) -> None:
    async with routed_client(cluster3.endpoints) as client:
        for number in range(12):
            async with client.lock(f"l{number}", ttl=30, wait=0 if number % 2 else 5) as lock:
                await client.put(f"guarded{number}", "by the holder", fence=lock)
                read = await client.get(f"guarded{number}", fence=lock)
                assert read is not None
                with pytest.raises(kvstore.LockHeld):
                    await client.lock(f"l{number}", wait=0).acquire()
            assert (await client.vote(f"v{number}", "me")).is_new
            assert not (await client.vote(f"v{number}", "you")).is_new


@pytest.mark.extended
async def test_routed_writes_continue_while_each_node_in_turn_is_killed(
    cluster3: ClusterHarness, clients: dict[str, Client]
) -> None:
    """The keys are counters, so a duplicated or lost write shows in the final values."""
    async with routed_client(cluster3.endpoints, timeout=FAILOVER_TIMEOUT_S) as client:
        acknowledged: Counter[str] = Counter()
        unknown: Counter[str] = Counter()
        is_done = False

        async def count(key: str) -> None:
            while not is_done:
                found = await client.get(key)
                assert found is not None
                try:
                    await client.compare_and_set(key, found, str(int(found.text) + 1))
                except kvstore.VersionMismatch:
                    assert unknown[key], "a conflict needs an earlier unknown outcome, as each key has one writer"
                except kvstore.OutcomeUnknown:
                    unknown[key] += 1
                else:
                    acknowledged[key] += 1

        keys = [f"kill/{number}" for number in range(12)]
        for key in keys:
            await client.put(key, "0")
        counting = [asyncio.ensure_future(count(key)) for key in keys]
        try:
            for name in cluster3.names:
                clients[name].close()
                cluster3.kill(name)
                before = dict(acknowledged)
                async with asyncio.timeout(4 * FAILOVER_TIMEOUT_S):
                    while True:
                        if all(acknowledged[key] > before.get(key, 0) + 2 for key in keys):
                            break
                        assert not [task for task in counting if task.done()], "a counter task failed"
                        await asyncio.sleep(0.02)
                cluster3.spawn(name)  # not in a thread: a node dies with the thread that started it
                await asyncio.to_thread(cluster3.wait_ready, name)
                await asyncio.to_thread(wait_all_alive, clients)
        finally:
            is_done = True
            await asyncio.gather(*counting)
        for key in keys:
            found = await client.get(key)
            assert found is not None
            assert acknowledged[key] <= int(found.text) <= acknowledged[key] + unknown[key]


async def test_paused_primary_delays_only_the_requests_that_reached_it(
    cluster3: ClusterHarness, clients: dict[str, Client]
) -> None:
    async with routed_client(cluster3.endpoints, timeout=3.0) as client:
        table = table_of(cluster3)
        keys = [f"pause/{number}" for number in range(40)]
        keys_of_n1 = [key for key in keys if table.endpoint_for(Destination(key.encode(), True)) == cluster3.url("n1")]
        cluster3.pause("n1")
        try:
            with suppress(kvstore.OutcomeUnknown):  # succeeds if a liveness probe notices the pause first
                await client.put(keys_of_n1[0], "unknown")
            for name in ("n2", "n3"):
                await asyncio.to_thread(
                    wait_until, lambda name=name: clients[name].states()["n1"] != "alive", "the pause to be seen"
                )
            for key in keys_of_n1[1:]:
                written = await client.put(key, "v")
                assert written.receipt is not None
                assert written.receipt.coordinator != "n1"
        finally:
            cluster3.resume("n1")
        await asyncio.to_thread(wait_all_alive, clients)


@pytest.mark.alone
async def test_misrouted_request_is_forwarded_and_succeeds(
    cluster3: ClusterHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The router is patched to send every request to a node that is not the primary."""
    first = Router.first_endpoint

    def wrong_endpoint(router: Router, route: Destination | None, *options: bool) -> str | None:
        correct = first(router, route, *options)
        return None if correct is None else next(url for url in cluster3.endpoints if url != correct)

    async with routed_client(cluster3.endpoints) as client:
        monkeypatch.setattr(Router, "first_endpoint", wrong_endpoint)
        before = forwarded_writes(cluster3)
        for number in range(10):
            await client.put(f"astray/{number}", str(number))
            found = await client.get(f"astray/{number}")
            assert found is not None
            assert found.text == str(number)
        assert forwarded_writes(cluster3) - before == 10


@pytest.mark.alone
async def test_routing_works_through_addresses_that_the_nodes_do_not_advertise(
    cluster3: ClusterHarness, relays: list[Relay]
) -> None:
    """This is the situation with the published ports of containers."""
    async with routed_client([relay.address for relay in relays]) as client:
        before = forwarded_writes(cluster3)
        for number in range(WRITES):
            await client.put(f"forwarded/{number}", "v")
        assert forwarded_writes(cluster3) == before


@pytest.fixture
def relays(cluster3: ClusterHarness) -> Iterator[list[Relay]]:
    with ExitStack() as stack:
        yield [stack.enter_context(Relay(url)) for url in cluster3.endpoints]


@pytest.mark.extended
@pytest.mark.parametrize(("flags", "is_routed"), [([], True), (["--no-routing"], False)])
def test_transfer_requests_the_routing_table_unless_routing_is_disabled(
    relays: list[Relay], tmp_path: Path, flags: list[str], is_routed: bool
) -> None:
    """Forwarded writes are not counted, because their number depends on how soon the routing table arrives."""
    files = 5 * WRITES
    source = tmp_path / "source"
    target = tmp_path / "target"
    source.mkdir()
    for number in range(files):
        (source / f"{number}").write_text(f"{number}")
    prefix = f"import{len(flags)}/"
    endpoints = ",".join(relay.address for relay in relays)
    for command in (["import", str(source)], ["export", str(target)]):
        arguments = kvstore_command(*command, "--prefix", prefix, "--endpoints", endpoints, *flags)
        subprocess.run(arguments, env=clean_environment(), check=True, capture_output=True)
    assert {path.name: path.read_text() for path in target.iterdir()} == {f"{n}": f"{n}" for n in range(files)}
    assert any(b"GET /v1/cluster " in relay.from_clients for relay in relays) == is_routed
