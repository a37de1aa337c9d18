"""Listings, counts and batches show the writes of their session at any node, or fail."""

from collections.abc import Iterator
from contextlib import ExitStack
from hashlib import sha256

import pytest

import kvstore
from kvstore import Append, Delete, Get, Incr, Put
from tests.support.cluster_harness import wait_until
from tests.support.faulty_links import ProxiedCluster

pytestmark = [pytest.mark.cluster, pytest.mark.extended]


class Nodes:
    """Four nodes with three replicas, and a client for each of them."""

    def __init__(self, cluster: ProxiedCluster, stack: ExitStack) -> None:
        self.cluster = cluster
        self.clients = {
            name: stack.enter_context(kvstore.connect(cluster.url(name), routing=False, timeout=20))
            for name in cluster.names
        }

    def session(self, name: str, earlier: kvstore.Session | None = None) -> kvstore.Session:
        return self.clients[name].session(earlier and earlier.header, consistency="weak")

    def heal(self) -> None:
        self.cluster.heal()
        for client in self.clients.values():
            wait_until(lambda client=client: reads_all(client), "all replicas to be reachable")


def reads_all(client: kvstore.Client) -> bool:
    try:
        return client.count("none/", r="all", timeout=1) == 0
    except kvstore.KvstoreError:
        return False


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    with ExitStack() as stack:
        yield Nodes(stack.enter_context(ProxiedCluster(tmp_path_factory.mktemp("nodes"), nodes=4)), stack)


def contents(session: kvstore.Session, prefix: str, **options: object) -> dict[str, bytes]:
    return {entry.key: entry.value for entry in session.list(prefix, values=True, **options)}


@pytest.mark.parametrize("count", [3, 60, 150])
@pytest.mark.parametrize("options", [{}, {"consistency": "strong"}, {"snapshot": True}, {"reverse": True}])
def test_other_node_lists_and_counts_the_changes_of_a_session(nodes: Nodes, count: int, options: dict) -> None:
    """The names of 60 keys do not fit into the session, and 150 keys fill it."""
    prefix = f"cart/{count}/{'-'.join(options)}/"
    keys = [prefix + sha256(b"%d" % number).hexdigest() for number in range(count)]
    writer = nodes.session("n1")
    assert writer.batch([Incr(key) for key in keys], consistency="weak") == [1] * count
    assert len(writer.header) <= 2_400
    assert contents(nodes.session("n2", writer), prefix, **options) == dict.fromkeys(keys, b"1")
    writer.batch([Delete(keys[0]), Append(keys[1], b"0")], consistency="weak")
    assert nodes.session("n3", writer).count(prefix) == count - 1
    assert nodes.session("n4", writer).batch([Get(keys[1])])[0].value == b"10"


def test_retry_of_a_batch_extends_the_session(nodes: Nodes) -> None:
    batch = [Put("retried/a", b"1")]
    first, retry = nodes.session("n1"), nodes.session("n2")
    assert (
        first.batch(batch, idempotency_key="once")[0].version == retry.batch(batch, idempotency_key="once")[0].version
    )
    assert retry.header == first.header


def test_each_side_of_a_partition_lists_its_own_session_and_refuses_the_other(nodes: Nodes) -> None:
    nodes.heal()
    small, large = ["n1", "n2"], ["n3", "n4"]  # Each side has a replica of every key.
    nodes.clients["n1"].put("split/gone", b"0", w="all")
    nodes.cluster.cut(small, large)
    try:
        writer = nodes.session("n1")
        writer.put("split/put", b"1")
        writer.delete("split/gone")
        writer.incr("split/counter", consistency="weak")
        writer.incr("elsewhere", consistency="weak")
        expected = {"split/counter": b"1", "split/put": b"1"}
        assert contents(writer, "split/") == expected
        assert writer.count("split/") == 2
        assert contents(nodes.session("n1", writer), "split/") == expected
        assert nodes.session("n3", writer).count("unused/") == 0
        with pytest.raises((kvstore.Unavailable, kvstore.ReadFailed)):
            contents(nodes.session("n3", writer), "split/", timeout=1)
        with pytest.raises((kvstore.Unavailable, kvstore.ReadFailed)):
            nodes.session("n3", writer).count("split/p", timeout=1)
        with pytest.raises((kvstore.Unavailable, kvstore.ReadFailed)):
            nodes.session("n3", writer).get_many(["split/gone"], timeout=1)
    finally:
        nodes.heal()
    assert contents(nodes.session("n3", writer), "split/") == expected
