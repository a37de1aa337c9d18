"""Tests how the calls for history and policies treat unsupported features and lost responses."""

import pytest

import kvstore
from kvstore.api.paths import UNKNOWN_PATH_DETAIL
from tests.support.scripted_node import Disconnect, Respond, ScriptedNode, case_id, problem, serve_nodes

UNKNOWN_PATH = problem(404, "not-found", detail=UNKNOWN_PATH_DETAIL)


@pytest.mark.parametrize("response", [UNKNOWN_PATH, problem(503, "not-yet-supported")], ids=case_id)
async def test_missing_feature_makes_the_calls_unsupported_at_once(
    response: Respond,
) -> None:
    node = ScriptedNode(response)
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        for call in (client.set_policy("a", keep_versions=2), client.erase_history("a"), anext(client.history("a"))):
            with pytest.raises(kvstore.Unsupported):
                await call
    assert len(node.requests) == 3


async def test_prefix_erasure_that_fails_on_a_later_page_says_that_entries_were_erased() -> None:
    node = ScriptedNode(Respond(200, {"erased": 2, "next": "a1"}), problem(403, "forbidden"))
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        with pytest.raises(kvstore.OutcomeUnknown, match="at least 2 entries were erased"):
            await client.erase_prefix_history("a")
    assert [request.query.get("after") for request in node.requests] == [None, "a1"]


async def test_change_is_not_sent_again_after_a_lost_response() -> None:
    node = ScriptedNode(Disconnect())
    async with serve_nodes(node) as urls, kvstore.connect(urls) as client:
        for call in (client.set_policy("a", keep_versions=2), client.remove_policy("a"), client.erase_history("a")):
            with pytest.raises(kvstore.OutcomeUnknown):
                await call
    assert len(node.requests) == 3
