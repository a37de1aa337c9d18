"""A weak increment needs only one node, and its retry never counts twice."""

from contextlib import closing
from pathlib import Path
from time import monotonic

import pytest
from limits import parse
from limits.storage import storage_from_string
from limits.strategies import FixedWindowRateLimiter

import kvstore
import kvstore.integrations.limits
from kvstore.cluster.commands.retries.change_ids import TRANSIT_S
from tests.support.client_helpers import get_existing
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.cut_off_site import cut_off_n1, sites_with_offline_token
from tests.support.ports import PortBlock
from tests.support.relay import CUT, Relay, http_error


@pytest.mark.parametrize("response", [CUT, http_error(502)], ids=["cut", "502"])
def test_retry_after_a_lost_response_counts_once(cluster3: ClusterHarness, response: bytes) -> None:
    key = f"lost/{len(response)}"
    with Relay(cluster3.url("n1")) as relay, kvstore.connect(relay.address, timeout=30) as db:
        relay.fail_after_write(response)
        assert [db.incr(key, consistency="weak") for _ in range(2)] == [1, 2]


@pytest.mark.extended
def test_lost_request_is_repeated_at_the_address_that_the_node_advertises(cluster3: ClusterHarness) -> None:
    with Relay(cluster3.url("n3")) as relay, kvstore.connect(relay.address, timeout=30) as db:
        cluster3.node_flags["n3"] = ["--http-advertise", relay.address.removeprefix("http://")]
        cluster3.terminate("n3")
        cluster3.restart("n3")
        trusts_retries_s = monotonic() + TRANSIT_S
        wait_until(lambda: monotonic() > trusts_retries_s, "the node to rule out an attempt before its restart")
        relay.drops_next_write = True
        assert (db.incr("dropped", consistency="weak"), relay.drops_next_write) == (1, False)


def test_change_that_may_have_arrived_goes_to_no_other_endpoint(cluster3: ClusterHarness) -> None:
    with Relay(cluster3.url("n1")) as relay, kvstore.connect([relay.address, cluster3.url("n2")]) as db:
        relay.fail_after_write(then=http_error(503))
        with pytest.raises(kvstore.OutcomeUnknown, match="retry only if applying it twice") as raised:
            db.incr("pinned", consistency="weak", timeout=2)
    assert raised.value.idempotency_key is None


def test_retry_that_a_proxy_sends_to_another_node_is_not_applied(cluster3: ClusterHarness) -> None:
    with Relay(cluster3.url("n1")) as relay, kvstore.connect(relay.address, timeout=30) as db:
        db.get("spread")
        relay.send_new_connections_to(cluster3.url("n2"))
        relay.fail_after_write()
        with pytest.raises(kvstore.OutcomeUnknown):
            db.incr("spread", consistency="weak")
        found = db.get("spread", consistency="weak")
        assert found is None or found.value == b"1"


def test_unsent_change_goes_to_the_next_node(cluster3: ClusterHarness, ports: PortBlock) -> None:
    with kvstore.connect([f"127.0.0.1:{ports.base}", cluster3.url("n1")], timeout=30) as db:
        assert db.incr("unsent", consistency="weak") == 1
        assert get_existing(db, "unsent", consistency="weak").value == b"1"


@pytest.mark.extended
def test_rate_limit_works_at_a_site_without_a_quorum(tmp_path: Path) -> None:
    with sites_with_offline_token(tmp_path) as (cluster, token):
        uri = f"kvstore://{cluster.http_address('n1')}?counters=weak"
        with closing(storage_from_string(uri, token=token, timeout=30)) as storage:
            limiter, limit = FixedWindowRateLimiter(storage), parse("3/day")
            assert limiter.hit(limit)
            cut_off_n1(cluster, "die")
            assert [limiter.hit(limit) for _ in range(3)] == [True, True, False]
            assert limiter.get_window_stats(limit).remaining == 0
            assert storage.check()


@pytest.mark.extended
def test_listing_and_delete_without_a_session_follow_the_clients_weak_increment(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, nodes=5) as cluster, kvstore.connect(cluster.endpoints, timeout=30) as db:
        deletes = [
            db.delete,
            db.delete_prefix,
            lambda key: db.batch([kvstore.Delete(key)]),
            lambda key: db.txn([kvstore.Delete(key)]),
        ]
        for number in range(20):
            key = f"cart/{number}/tea"
            db.incr(key, consistency="weak")
            assert [entry.key for entry in db.list(f"cart/{number}/", consistency="weak")] == [key]
            assert db.count(f"cart/{number}/") == 1
            db.incr(key, consistency="weak")
            deletes[number % len(deletes)](key)
        for endpoint in cluster.endpoints:  # A strong count waits for the delivery of its node's changes.
            with kvstore.connect(endpoint, timeout=30) as one_node:
                assert one_node.count("cart/") == 0
