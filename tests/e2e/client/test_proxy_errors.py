"""An error response that a proxy may have sent after it forwarded a write never counts as "not applied"."""

import json
import secrets
from collections.abc import Iterator

import pytest

import kvstore
from kvstore.api.limits import LIST_LIMIT_MAX
from tests.support.cluster_harness import ClusterHarness
from tests.support.relay import Relay, http_error
from tests.support.scripted_node import Respond, ScriptedNode, serve_nodes
from tests.support.tiers import quick_first

AFTER_FORWARDING = {
    **{str(status): http_error(status) for status in (404, 408, 409, 412, 429, 499, 502, 503, 507)},
    "json-code": http_error(503, json.dumps({"code": "unavailable", "detail": "no healthy upstream"})),
    "json-code-of-a-condition": http_error(412, json.dumps({"code": "exists", "type": "about:blank"})),
    "json-number": http_error(429, json.dumps({"code": 429, "self": "/"})),
}


@pytest.fixture
def relay(cluster3: ClusterHarness) -> Iterator[Relay]:
    with Relay(cluster3.url("n1")) as relay:
        yield relay


@pytest.mark.parametrize("response", quick_first(2, AFTER_FORWARDING))
def test_write_is_unknown_without_an_idempotency_key_and_is_retried_with_one(relay: Relay, response: str) -> None:
    key = secrets.token_hex()
    with kvstore.connect(relay.address, timeout=30, idempotent=False) as client:
        client.put(key, "0")
        relay.fail_after_write(AFTER_FORWARDING[response])
        with pytest.raises(kvstore.OutcomeUnknown, match="proxy"):
            client.incr(key)
    with kvstore.connect(relay.address, timeout=30) as client:
        relay.fail_after_write(AFTER_FORWARDING[response])
        assert client.incr(key) == 2


def test_write_fails_over_from_a_proxy_that_has_lost_its_node(relay: Relay, cluster3: ClusterHarness) -> None:
    with kvstore.connect([relay.address, cluster3.url("n2")], timeout=30, routing=False) as client:
        relay.fail_after_write(http_error(503), then=http_error(503))
        assert client.incr(secrets.token_hex()) == 1


@pytest.mark.parametrize(
    ("status", "error"),
    [(401, kvstore.NotAllowed), (403, kvstore.NotAllowed), (413, kvstore.TooLarge), (404, kvstore.BadRequest)],
)
async def test_rejection_by_a_proxy_or_at_a_wrong_address_keeps_its_error(status: int, error: type) -> None:
    server = ScriptedNode(Respond(status, {"code": "not-found"}))
    async with serve_nodes(server) as urls, kvstore.connect(urls, timeout=30) as client:
        for call in (lambda: client.get("k"), lambda: client.put("k", "v"), lambda: client.put("k", "v")):
            with pytest.raises(error):
                await call()


def test_prefix_delete_that_fails_on_a_later_page_offers_no_idempotency_key(relay: Relay) -> None:
    with kvstore.connect(relay.address, timeout=30) as client:
        client.put_many({f"pages/{number}": "" for number in range(LIST_LIMIT_MAX + 1)})
        relay.fail_after_write(http_error(503), then=http_error(403), skip=1)
        with pytest.raises(kvstore.OutcomeUnknown, match="again with a new idempotency key") as caught:
            client.delete_prefix("pages/", idempotency_key=secrets.token_hex())
    assert (caught.value.idempotency_key, caught.value.fields["deleted"]) == (None, LIST_LIMIT_MAX)
