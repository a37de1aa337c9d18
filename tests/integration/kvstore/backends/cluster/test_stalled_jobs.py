"""How jobs on a whole prefix go on after each kind of failure, and when they give up."""

import pytest

import kvstore
from kvstore.api.idempotency import generated_keys
from kvstore.backends.cluster.store import HttpStore
from tests.support.scripted_node import UNAVAILABLE, Disconnect, Respond, ScriptedNode, problem, serve_nodes

REPLAYED = {"Idempotent-Replayed": "true"}
HALF_DONE = problem(504, "outcome-unknown", "unknown", REPLAYED, request_id="1", deleted=5)
FIRST_PAGE = Respond(200, {"deleted": 10, "count": 10, "next": "p/j"})
LAST_PAGE = Respond(200, {"deleted": 1, "count": 1})


def command_client(urls: list[str], timeout_s: float = 5.0) -> kvstore.AsyncClient:
    """Return a client that tries each node once per request, like that of the commands."""
    return kvstore.AsyncClient(HttpStore(urls, retry=False, timeout_s=timeout_s))


async def test_request_that_failed_halfway_is_replaced_and_makes_the_count_a_lower_bound() -> None:
    node = ScriptedNode(FIRST_PAGE, HALF_DONE, HALF_DONE, LAST_PAGE)
    progress: list[int] = []
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        deleted = await client.delete_prefix("p/", progress=progress.append, idempotency_key="mine")
    assert (repr(deleted), f"{deleted}", progress) == ("LowerBound(21)", "21", [10, 15, 20, 21])
    assert len({request.headers["Idempotency-Key"] for request in node.requests}) == 4
    assert [request.query.get("after") for request in node.requests] == [None, "p/j", "p/j", "p/j"]


async def test_count_stays_exact_after_requests_that_were_not_applied() -> None:
    node = ScriptedNode(FIRST_PAGE, UNAVAILABLE, LAST_PAGE, FIRST_PAGE, UNAVAILABLE, LAST_PAGE)
    async with serve_nodes(node) as urls, command_client(urls) as client:
        assert [repr(await client.delete_prefix("p/")), repr(await client.count("p/"))] == ["11", "11"]


@pytest.mark.parametrize("failure", [UNAVAILABLE, problem(403, "forbidden"), problem(507, "disk-full")])
async def test_delete_without_progress_gives_up_and_says_how_far_it_got(failure: Respond) -> None:
    node = ScriptedNode(FIRST_PAGE, failure)
    async with serve_nodes(node) as urls, command_client(urls, timeout_s=0.5) as client:
        with pytest.raises(kvstore.OutcomeUnknown, match="10 keys were deleted") as caught:
            await client.delete_prefix("p/")
    assert (caught.value.idempotency_key, len(node.requests) > 2) == (None, failure is UNAVAILABLE)


async def test_repeated_delete_whose_key_is_too_old_sends_no_new_request() -> None:
    node = ScriptedNode(problem(504, "outcome-unknown", "unknown", request_id="1", forgotten=True))
    key = generated_keys.dated_key(1)
    async with serve_nodes(node) as urls, kvstore.connect(urls, timeout=0.3) as client:
        with pytest.raises(kvstore.OutcomeUnknown, match="too old"):
            await client.delete_prefix("p/", idempotency_key=key)
    assert {request.headers["Idempotency-Key"] for request in node.requests} == {key}


async def test_first_request_that_was_not_applied_is_not_repeated() -> None:
    node = ScriptedNode(UNAVAILABLE)
    async with serve_nodes(node) as urls, command_client(urls) as client:
        with pytest.raises(kvstore.Unavailable):
            await client.delete_prefix("p/")
    assert len(node.requests) == 1


async def test_lost_request_without_an_idempotency_key_ends_the_delete() -> None:
    node = ScriptedNode(FIRST_PAGE, Disconnect(), LAST_PAGE)
    async with serve_nodes(node) as urls, kvstore.connect(urls, idempotent=False) as client:
        with pytest.raises(kvstore.OutcomeUnknown, match="at least 10 keys"):
            await client.delete_prefix("p/")
