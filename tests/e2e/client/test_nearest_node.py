"""A client prefers its nearest node. The node n1 is at the client's site, and n2 and n3 are behind delaying relays."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from typing import Any

import pytest

import kvstore
from kvstore.backends.cluster.routing.router import Router
from tests.support.background_loop import background_loop
from tests.support.cluster_harness import wait_until
from tests.support.faulty_links import ProxiedCluster
from tests.support.http_client import clients_for, wait_all_alive
from tests.support.relay import Relay

DELAY_S = 0.12
NUMBERS = count()


class Caller:
    """Calls the methods of either kind of client from a synchronous test."""

    def __init__(self, client: Any, run: Callable[[Any], Any]) -> None:
        self.client = client
        self.run = run

    @property
    def router(self) -> Router:
        return getattr(self.client, "_async", self.client)._store._nodes._router

    def put(self, consistency: str = "strong", **options: Any) -> str:
        """Write a new key, and return the name of the coordinator."""
        written = self.run(self.client.put(f"key/{next(NUMBERS)}", "v", consistency=consistency, **options))
        return written.receipt.coordinator

    def get(self, consistency: str = "strong", **options: Any) -> str:
        """Read a key, and return the name of the coordinator."""
        return self.run(self.client.get("known", consistency=consistency, **options)).receipt.coordinator

    def wait_for_nearest(self) -> None:
        """Make requests until the client has found that n1 is the only near node."""

        def is_settled() -> bool:
            if self.get("weak") != "n1" or (nearest := self.router.nearest) is None:
                return False
            return len(self.router.round_trips.far()) == 2 and not nearest.silent and not nearest.unavailable

        wait_until(is_settled, "n1 to be the nearest node")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProxiedCluster]:
    with ProxiedCluster(tmp_path_factory.mktemp("sites"), zones=["a", "b", "c"]) as cluster:
        with kvstore.connect(cluster.endpoints) as client:
            client.put("known", "v", consistency="weak", w=3)
        yield cluster


@pytest.fixture
def relays(cluster: ProxiedCluster) -> Iterator[list[Relay]]:
    with ExitStack() as stack:
        yield [stack.enter_context(Relay(cluster.http_address(name), DELAY_S)) for name in ("n2", "n3")]


@pytest.fixture(params=["async", "sync"])
def connect(request: pytest.FixtureRequest) -> Iterator[Callable[..., Caller]]:
    with ExitStack() as stack:

        def connect(*endpoints: str, **options: Any) -> Caller:
            if request.param == "sync":
                return Caller(stack.enter_context(kvstore.connect(endpoints, **options)), lambda result: result)
            # A loop that stopped between calls would add the test's pauses to the measured round-trip times.
            run = stack.enter_context(background_loop())
            client = kvstore.connect_async(endpoints, **options)
            stack.callback(lambda: run(client.close()))
            return Caller(client, run)

        yield connect


@contextmanager
def cut_off(cluster: ProxiedCluster) -> Iterator[None]:
    """Partition n1 from the other nodes."""
    cluster.cut(["n1"], ["n2", "n3"])
    try:
        wait_until(lambda: cluster.unready_reason("n1"), "n1 to notice the partition")
        yield
    finally:
        cluster.heal()
        cluster.wait_ready()
        with clients_for(cluster) as clients:
            wait_all_alive(clients)


@pytest.mark.extended
@pytest.mark.quick_on("sync")
def test_all_requests_go_to_the_nearest_node_although_it_is_listed_last(cluster, relays, connect) -> None:
    caller = connect(relays[0].address, relays[1].address, cluster.url("n1"))
    caller.wait_for_nearest()

    assert {caller.put(level) for level in ("strong", "weak", "eventual") for _ in range(12)} == {"n1"}
    assert caller.router.nearest.endpoint_for(None, is_weak=False) == cluster.url("n1")


@pytest.mark.extended
def test_synchronous_client_does_not_count_the_time_between_its_calls(cluster, relays) -> None:
    """n2 is near, but responds only after a call to n1 has ended. The application then pauses before its next call."""
    with (
        Relay(cluster.http_address("n2"), 0.004) as near,
        kvstore.connect([cluster.url("n1"), near.address, relays[1].address]) as client,
    ):
        caller = Caller(client, lambda result: result)

        def is_only_n3_far() -> bool:
            caller.get("weak")
            return caller.router.nearest is not None and caller.router.round_trips.far() == {relays[1].address}

        wait_until(is_only_n3_far, "n2 to count as near", interval_s=2 * DELAY_S)
        assert "n3" not in {caller.put() for _ in range(12)}


@pytest.mark.extended
def test_client_returns_to_the_nearest_node_after_its_restart(cluster, relays, connect) -> None:
    caller = connect(relays[0].address, cluster.url("n1"), relays[1].address, timeout=30)
    caller.wait_for_nearest()
    cluster.kill("n1")
    try:
        assert {caller.get("weak"), caller.put("weak"), caller.put()} <= {"n2", "n3"}
    finally:
        cluster.restart("n1")

    wait_until(lambda: caller.get("weak") == "n1", "weak reads to return to n1")
    wait_until(lambda: {caller.put() for _ in range(6)} == {"n1"}, "strong writes to return to n1")


@pytest.mark.extended
def test_only_strong_requests_leave_a_node_without_a_quorum(cluster, relays, connect) -> None:
    caller = connect(cluster.url("n1"), relays[0].address, relays[1].address, timeout=30)
    caller.wait_for_nearest()
    with cut_off(cluster):
        for _ in range(5):
            assert {caller.put(), caller.get()} <= {"n2", "n3"}
            assert {caller.put("weak"), caller.put("eventual")} == {"n1"}


@pytest.mark.extended
@pytest.mark.parametrize("is_measured", [True, False])
def test_weak_requests_stay_at_a_cut_off_site(cluster, relays, connect, is_measured: bool) -> None:
    """The far endpoints hang, so a write would end at n1 in any case. The test therefore checks the first choice."""
    caller = connect(cluster.url("n1"), relays[0].address, relays[1].address)
    if is_measured:
        caller.wait_for_nearest()
    for relay in relays:
        relay.is_open.clear()

    def has_refreshed_without_a_table() -> bool:
        for strong_request in (caller.put, caller.get):
            with pytest.raises(kvstore.KvstoreError):
                strong_request(timeout=1.5)
            assert caller.router.first_endpoint(None, is_weak=True) == cluster.url("n1")
            assert {caller.put("weak"), caller.put("eventual"), caller.get("weak")} == {"n1"}
        return caller.router.nearest is not None and caller.router._table is None

    with cut_off(cluster):
        wait_until(has_refreshed_without_a_table, "a refresh that only n1 answers")
        has_refreshed_without_a_table()


@pytest.mark.extended
def test_appends_move_to_the_nearest_node_in_order(
    cluster: ProxiedCluster, relays: list[Relay], connect: Callable[..., Caller]
) -> None:
    caller, key = connect(*(relay.address for relay in relays), cluster.url("n1"), timeout=30), f"log/{next(NUMBERS)}"
    coordinators = []

    def append() -> bool:
        written = caller.run(caller.client.append(key, f"{len(coordinators)} ", consistency="weak"))
        coordinators.append(written.receipt.coordinator)
        return coordinators[-3:] == ["n1"] * 3

    wait_until(append, "the appends to move to n1")
    assert coordinators[0] == "n2"
    wait_until(lambda: len(caller.run(caller.client.get(key)).text.split()) == len(coordinators), "the delivery")
    assert caller.run(caller.client.get(key)).text.split() == [str(number) for number in range(len(coordinators))]
