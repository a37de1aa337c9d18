"""A mirror that reconnects to a cluster transfers only what has changed."""

from collections.abc import Callable, Iterator
from math import inf

import pytest

import kvstore
from tests.e2e.client.test_mirror_faults import connect, token_command
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.mirrors import texts
from tests.support.relay import Relay, http_error
from tests.support.tiers import quick_first
from tests.support.tokens import ROOT_TOKEN

STORED = {f"app/open/{number}": f"{number:0200}" for number in range(2_000)}
RECONNECT_BYTES_MAX = 20_000
"""A twentieth of the stored values."""


@pytest.fixture(scope="module", params=[1, pytest.param(3, marks=pytest.mark.extended)])
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    directory = tmp_path_factory.mktemp("cluster")
    (directory / "root").write_text(ROOT_TOKEN)
    with ClusterHarness(directory, request.param, flags=["--root-token-file", str(directory / "root")]) as cluster:
        yield cluster


@pytest.fixture
def db(cluster: ClusterHarness) -> Iterator[kvstore.Client]:
    with connect(cluster.endpoints) as client:
        client.put_many(STORED | {"app/": "outside the namespace", "app/secret": "old"})
        yield client


@pytest.fixture
def relay(cluster: ClusterHarness) -> Iterator[Relay]:
    with Relay(cluster.url("n1")) as relay:
        yield relay


def reconnect(relay: Relay, db: kvstore.Client, mirror: kvstore.Mirror, meanwhile: Callable[[], object]) -> int:
    """Break the mirror's stream, and return the bytes that it takes to catch up."""
    relay.from_clients.clear()
    relay.response_bytes_max = 0
    db.put("app/open/0", "breaks the stream")
    wait_until(lambda: b"GET /v1/watch" in relay.from_clients, "the mirror to reconnect")
    meanwhile()
    relay.from_clients.clear()
    relay.from_server.clear()
    relay.response_bytes_max = inf
    mirror.sync()
    return len(relay.from_clients) + len(relay.from_server)


def listed(client: kvstore.Client, prefix: str) -> dict[str, str | None]:
    return {entry.key: entry.text for entry in client.list(prefix, values=True)}


@pytest.mark.extended
@pytest.mark.parametrize("view", quick_first(1, ["whole prefix", "namespace", "restricted token"]))
def test_only_changes_are_transferred(cluster: ClusterHarness, db: kvstore.Client, relay: Relay, view: str) -> None:
    def change() -> None:
        db.put_many({"app/open/1": b"", f"app/open/é {view}": "added", "app/secret": "new"})
        db.delete("app/open/2")
        db.put("app/open/3", "expires", ttl=0.1)
        wait_until(lambda: not db.exists("app/open/3"), "the value to expire")
        relay.send_new_connections_to(cluster.endpoints[-1])

    is_restricted = view == "restricted token"
    token = token_command(cluster, "create", "reader", "--allow", "read:app/open/") if is_restricted else ROOT_TOKEN
    with connect(relay.address, token) as client:
        reader, prefix = (client.namespace("app/"), "") if view == "namespace" else (client, "app/")
        mirror = reader.mirror(prefix)
        unchanged = mirror[f"{prefix}open/4"]
        for _ in range(2):  # The second time, the node's copy has followed the changes.
            assert reconnect(relay, db, mirror, change) < RECONNECT_BYTES_MAX
            assert (b"app/secret" in relay.from_server) is not is_restricted
            assert texts(mirror) == listed(reader, prefix)
        assert mirror[f"{prefix}open/4"] is unchanged


@pytest.mark.extended
def test_many_changes_arrive_in_several_responses(db: kvstore.Client, relay: Relay) -> None:
    with connect(relay.address) as client:
        mirror = client.mirror("app/")
        reconnect(relay, db, mirror, lambda: db.put_many(dict.fromkeys(STORED, "v" * 500)))
        assert relay.from_server.count(b'"changed"') > 2
        assert texts(mirror) == listed(db, "app/")


def test_mirror_lists_the_prefix_if_the_node_cannot_compare(db: kvstore.Client, relay: Relay) -> None:
    relay.fail_after(lambda request: request.startswith(b"POST /v1/watch/compare"), http_error(404), times=inf)
    with connect(relay.address) as client:
        mirror = client.mirror("app/")
        assert reconnect(relay, db, mirror, lambda: db.delete("app/open/1")) > RECONNECT_BYTES_MAX
        assert texts(mirror) == listed(db, "app/")
